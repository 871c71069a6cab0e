//! The token as a credential of the unit, given the way k3s-server(8) tells.

use crate::system::host::Host;
use crate::system::lab::Lab;
use crate::system::story::found;

const PASSWORD: &str = "a-credential-of-the-unit";

/// The host bootstraps a cluster with the password, which is in no configuration and not in the
/// journal.
fn founds_with_it(host: &Host) {
    found(host);
    let token = host.shell("cat /var/lib/k3s-server/token");
    assert!(token.trim_end().ends_with(&format!("::server:{PASSWORD}")), "{token}");
    assert!(!host.journal().contains(PASSWORD));
}

#[test]
fn token_comes_from_the_credential_store_plain_or_sealed_to_the_machine() {
    let lab = Lab::boot(2);
    let [plain, sealed] = &lab.hosts[..] else { unreachable!("two hosts") };
    plain.shell(&format!(
        "echo {PASSWORD} | install -D -m 600 /dev/stdin /etc/credstore/k3s-server.token"
    ));
    founds_with_it(plain);
    sealed.shell(&format!(
        "mkdir -p /etc/credstore.encrypted && echo {PASSWORD} | \
         systemd-creds encrypt --name=token-sealed - /etc/credstore.encrypted/k3s-server.token-sealed"
    ));
    sealed.shell(&format!("! grep -r {PASSWORD} /etc"));
    founds_with_it(sealed);
}
