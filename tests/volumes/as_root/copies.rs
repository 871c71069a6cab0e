//! Excluded paths, and unverified generations.

use std::fs;
use std::path::PathBuf;

use k3s_server::k3s::objects::schema::AnyObject;
use prost::Message as _;

use super::lab::{CLAIM, Lab, OWNER, RECEIVER, VOLUME, envelope, fingerprint, shell};

fn stage(lab: &Lab) -> PathBuf {
    lab.card(OWNER).join(format!("storage/.k3s-server/{VOLUME}.staging"))
}

/// The file changes after each run of restic, and the card has no space for a copy of it.
#[test]
fn without_space_for_staging_the_copy_is_unverified_and_keeps_the_last_good_one() {
    let mut lab = Lab::new(2, "");
    lab.enable(&["--keep=1"]);
    let volume = lab.volume(OWNER);
    shell(&volume, "echo new >data; yes | head -c 12M >large");
    shell(
        &lab.card(OWNER),
        "fallocate -l $(($(df --output=avail -B1 . | tail -n 1) - 30000000)) other",
    );
    let sandbox = lab.cluster.dir().join("bin/bwrap");
    let large = lab.cluster.dir().join("mounted/storage").join(VOLUME).join("large");
    let script = format!("#!/bin/sh\necho >>{}\nexec /usr/bin/bwrap \"$@\"", large.display());
    fs::write(sandbox, script).unwrap();
    let (_, printed) = lab.finish(lab.start(&["backup"]));
    assert!(printed.contains("unverified") && printed.contains("can spare"), "{printed}");
    assert!(!stage(&lab).exists());
    let all = lab.state().record(VOLUME).generations();
    assert!(all.iter().map(|it| (it.number, it.is_unverified)).eq([(1, false), (2, true)]));
    let (dir, _) =
        lab.with_restic(RECEIVER, "restic restore --target . --tag k3s-server-base latest");
    assert_eq!(shell(&dir, "cat volume/data"), "new\n");
}

#[test]
fn excluded_paths_are_neither_uploaded_nor_restored() {
    let mut lab = Lab::new(2, "");
    let mut claim = AnyObject::default();
    let (key, patterns) =
        ("k3s-server.io/backup-exclude".to_owned(), "cache/*, **/*.log".to_owned());
    claim.metadata.annotations.insert(key, patterns);
    let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
    lab.put(&key, &envelope(&claim.encode_to_vec()));
    let volume = lab.volume(OWNER);
    shell(&volume, "mkdir -p cache/d keep/cache; touch cache/d/a a.log keep/b.log keep/cache/c");
    lab.enable(&[]);
    let (_, listed) = lab.with_restic(RECEIVER, "restic ls --tag k3s-server-base latest");
    assert!(!listed.contains(".log") && !listed.contains("cache/d"), "{listed}");
    let kept = fingerprint(&volume.join("keep/cache"));
    lab.new_card(OWNER);
    lab.succeeds(&["restore"]);
    assert_eq!(shell(&volume, "echo * cache/* keep/*"), "cache data keep cache/* keep/cache\n");
    assert_eq!(fingerprint(&volume.join("keep/cache")), kept);
}
