//! Fuzzes the loading of the directory of keys and certificates, with damaged, swapped or truncated
//! files.

use std::path::{Path, PathBuf};

use k3s_server::pki::{CertificateIdentity, CertificateOwner, Names, Pki, Port};
use k3s_server::testkit::FaultDisk;
use k3s_server::testkit::wait;
use k3s_server::types::{ClusterId, NodeId};
use rustls::pki_types::CertificateDer;

use super::memory::{Files, env};
use super::{Input, put_piece};

pub const DICTIONARY: &[&[u8]] = &[
    b"-----BEGIN CERTIFICATE-----\n",
    b"-----END CERTIFICATE-----\n",
    b"-----BEGIN PRIVATE KEY-----\n",
    b"-----BEGIN RSA PRIVATE KEY-----\n",
    b"\n\n",
    b"=",
    b"MII",
];

const DIR: &str = "tls";
const FILES: [&str; 8] = [
    "ca.crt",
    "ca.key",
    "server.crt",
    "server.key",
    "peer.crt",
    "peer.key",
    "client.crt",
    "client.key",
];
const OWNER: CertificateOwner =
    CertificateOwner { cluster: ClusterId::new(0xc1), node: NodeId::new(0xab) };

/// Generates the seeds with new keys in every run, so that the repository contains no private keys.
pub fn seeds() -> Vec<Vec<u8>> {
    let made = |owner: CertificateOwner| {
        let disk = FaultDisk::new();
        wait(Pki::establish(&env(&disk), Path::new(DIR), owner, &Names::loopback())).unwrap();
        disk.contents()
    };
    let own = made(OWNER);
    let other = made(CertificateOwner { node: NodeId::new(0xcd), ..OWNER });
    // With only the CA's certificate, the other files have to be generated.
    let authority: Files =
        own.iter().filter(|(path, _)| path.starts_with("tls/ca.crt")).map(clone).collect();
    let without_signer: Files =
        own.iter().filter(|(path, _)| !path.ends_with("ca.key")).map(clone).collect();
    // Use each seed twice. The second mode also passes the files directly to the X.509 parser.
    let mut seeds: Vec<_> =
        [own, other, authority, without_signer].iter().map(|files| archive(files, 0)).collect();
    seeds.extend(seeds.clone().into_iter().map(|mut seed| {
        seed[0] = 1;
        seed
    }));
    seeds
}

fn clone((path, bytes): (&PathBuf, &Vec<u8>)) -> (PathBuf, Vec<u8>) {
    (path.clone(), bytes.clone())
}

fn archive(files: &Files, mode: u8) -> Vec<u8> {
    let mut out = vec![mode];
    for (number, name) in FILES.iter().enumerate() {
        if let Some(bytes) = files.get(&Path::new(DIR).join(name)) {
            out.push(u8::try_from(number).unwrap());
            put_piece(&mut out, bytes);
        }
    }
    out
}

/// Checks that either the certificates are usable, or the error names a file and no existing file
/// or key is lost.
pub fn run(input: &[u8]) {
    let mut input = Input(input);
    let bare = input.byte() & 1 == 1;
    let mut before = Files::new();
    while !input.is_empty() {
        let name = FILES[usize::from(input.byte()) % FILES.len()];
        let length = input.u16();
        let bytes = input.piece(length).to_vec();
        if bare {
            // An unauthenticated peer can send such bytes in a handshake, so parsing them must not
            // panic.
            drop(CertificateIdentity::of(&CertificateDer::from(bytes.clone())));
            drop(CertificateIdentity::of(&CertificateDer::from(decoded(&bytes))));
        }
        before.insert(Path::new(DIR).join(name), bytes);
    }
    let disk = FaultDisk::with_files(&before);
    match wait(Pki::establish(&env(&disk), Path::new(DIR), OWNER, &Names::loopback())) {
        Ok((pki, _)) => {
            for port in [Port::Clients, Port::Peers] {
                pki.accept(port).expect("established certificates are usable");
            }
        }
        Err(error) => {
            assert!(error.to_string().contains("tls/"), "the error does not name a file: {error}");
            assert!(!error.fix().is_empty());
            let after = disk.contents();
            for path in before.keys().filter(|path| path.extension().is_none_or(|e| e != "tmp")) {
                assert!(
                    after.contains_key(path),
                    "{} was deleted after the error: {error}",
                    path.display()
                );
            }
            let keys = |files: &Files| -> Files {
                let is_key = |path: &PathBuf| path.extension().is_some_and(|e| e == "key");
                files.iter().filter(|(path, _)| is_key(path)).map(clone).collect()
            };
            for (path, key) in keys(&before) {
                assert_eq!(keys(&after)[&path], key, "{} was replaced", path.display());
            }
        }
    }
}

/// Returns the DER bytes of a PEM certificate, or an empty vector if the PEM is invalid.
fn decoded(pem: &[u8]) -> Vec<u8> {
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(pem).map(|der| der.to_vec()).unwrap_or_default()
}
