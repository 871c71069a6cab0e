//! Tests of the token as a systemd credential, as k3s-server(8) describes it.

use crate::system::host::Host;
use crate::system::lab::Lab;
use crate::system::scenario::bootstrap;

const PASSWORD: &str = "a-credential-of-the-unit";

/// Asserts that the host bootstraps with the password, and does not log it.
fn assert_bootstraps_with_password(host: &Host) {
    bootstrap(host);
    let token = host.shell("cat /var/lib/k3s-server/token");
    assert!(token.trim_end().ends_with(&format!("::server:{PASSWORD}")), "{token}");
    assert!(!host.journal().contains(PASSWORD));
}

#[test]
fn token_comes_from_a_plain_or_encrypted_credential() {
    let lab = Lab::boot(2);
    let [plain, sealed] = &lab.hosts[..] else { unreachable!("two hosts") };
    plain.shell(&format!(
        "echo {PASSWORD} | install -D -m 600 /dev/stdin /etc/credstore/k3s-server.token"
    ));
    assert_bootstraps_with_password(plain);
    sealed.shell(&format!(
        "mkdir -p /etc/credstore.encrypted && echo {PASSWORD} | \
         systemd-creds encrypt --name=token-sealed - /etc/credstore.encrypted/k3s-server.token-sealed"
    ));
    sealed.shell(&format!("! grep -r {PASSWORD} /etc"));
    assert_bootstraps_with_password(sealed);
}
