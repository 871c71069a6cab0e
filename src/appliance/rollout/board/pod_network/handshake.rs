//! Exchanges full-size packets with a kubelet, by beginning a TLS 1.3 handshake (RFC 8446).
//!
//! The request is padded to more than one packet. The response is that large too, because the
//! request offers a post-quantum key exchange, whose share precedes the certificates. The handshake
//! is never finished, so it needs no key and no valid clock. rustls is not used, because it has
//! that key exchange only with another cryptography library.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use k3s_server_base::limits::HOST_TIMEOUT;

/// The time in which a busy kubelet responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const TLS_1_2: [u8; 2] = [3, 3];
const TLS_1_3: [u8; 2] = [3, 4];

/// AES-128-GCM, AES-256-GCM and ChaCha20.
const CIPHER_SUITES: [u8; 6] = [0x13, 1, 0x13, 2, 0x13, 3];
/// ECDSA with P-256 and P-384, RSA-PSS, and Ed25519.
const SIGNATURES: [u8; 8] = [4, 3, 5, 3, 8, 4, 8, 7];

const X25519: [u8; 2] = [0, 0x1d];
const X25519_MLKEM768: [u8; 2] = [0x11, 0xec];
const MLKEM768_KEY_BYTES: usize = 1184;

const SUPPORTED_GROUPS: [u8; 2] = [0, 10];
const SIGNATURE_ALGORITHMS: [u8; 2] = [0, 13];
const PADDING: [u8; 2] = [0, 21];
const SUPPORTED_VERSIONS: [u8; 2] = [0, 43];
const KEY_SHARE: [u8; 2] = [0, 51];

const PADDING_BYTES: usize = 1500;

/// Succeeds if the server has received the whole request, and its whole response has arrived.
pub(super) fn exchange(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, HOST_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(&client_hello())?;

    // The server responds, and then closes too. TCP reports that only after all earlier bytes.
    stream.shutdown(Shutdown::Write)?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;

    if response.first() == Some(&HANDSHAKE_RECORD) {
        Ok(())
    } else {
        Err(io::Error::other("the server has not begun a TLS handshake"))
    }
}

fn client_hello() -> Vec<u8> {
    let random = [0; 32];
    let no_session = [0];
    let no_compression = [1, 0];
    let hello = [
        &TLS_1_2[..],
        &random,
        &no_session,
        &with_length(2, &CIPHER_SUITES),
        &no_compression,
        &with_length(2, &extensions()),
    ];

    let message = [&[CLIENT_HELLO][..], &with_length(3, &hello.concat())].concat();
    [&[HANDSHAKE_RECORD][..], &TLS_1_2, &with_length(2, &message)].concat()
}

fn extensions() -> Vec<u8> {
    // Any valid public keys do: the base point of the curve, and an ML-KEM key of zeros.
    let mut curve_key = [0; 32];
    curve_key[0] = 9;
    let hybrid_key = [&[0; MLKEM768_KEY_BYTES][..], &curve_key].concat();
    let shares = [tagged(X25519_MLKEM768, &hybrid_key), tagged(X25519, &curve_key)];

    let extensions = [
        tagged(SUPPORTED_VERSIONS, &with_length(1, &TLS_1_3)),
        tagged(SUPPORTED_GROUPS, &with_length(2, &[X25519_MLKEM768, X25519].concat())),
        tagged(SIGNATURE_ALGORITHMS, &with_length(2, &SIGNATURES)),
        tagged(KEY_SHARE, &with_length(2, &shares.concat())),
        tagged(PADDING, &[0; PADDING_BYTES]),
    ];
    extensions.concat()
}

/// Encodes an extension or a key share.
fn tagged(tag: [u8; 2], content: &[u8]) -> Vec<u8> {
    [&tag[..], &with_length(2, content)].concat()
}

/// Returns `content` after its length, which takes `width` bytes.
fn with_length(width: usize, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    [&length[length.len() - width..], content].concat()
}
