//! Restores and continues the repositories and records that earlier releases wrote.
//!
//! Each archive in `tests/released/` has a store's directory, the record of the volume `app`, and the
//! checksums of its two generations.

use std::fs;

use super::lab::{Lab, OWNER, VOLUME, shell};
use crate::support::machine::until;

#[test]
fn copies_of_0_3_0_and_0_4_0_are_restored_and_get_a_successor() {
    for (release, at) in [("0.3.0", 1), ("0.4.0", 2)] {
        let mut lab = Lab::new(2, "").with_real_keys();
        let card = lab.card(OWNER);
        let archive =
            format!("{}/tests/released/{release}-volumes.tar.gz", env!("CARGO_MANIFEST_DIR"));
        lab.delete_volume(VOLUME);
        lab.add_claim("app", "app");
        shell(&card, &format!("tar -xzf {archive}; rm -r storage/*"));
        lab.put("/k3s-server/volumes/app", &fs::read(card.join("record.json")).unwrap());
        lab.start_stores_with(&[]);
        until("both stores have the old password", || {
            fs::read_to_string(lab.card(0).join("store/PASSWORD"))
                .is_ok_and(|it| it.lines().count() == 2)
        });
        lab.succeeds(&["restore", "app", &format!("--at={at}")]);
        shell(&card.join("storage/app"), &format!("sha256sum -c ../../{at}.sha256"));
        assert_eq!(lab.state().record("app").last_generation().unwrap().number, 3);
    }
}
