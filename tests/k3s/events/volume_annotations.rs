//! An owner includes a hand-made volume with `kubectl annotate`, and changes the password.

use serde_json::Value as Json;

use crate::home::{BOARDS, eventually, until};
use crate::scene::Scene;

/// Waits for a condition, and runs the first command of its fix.
fn apply_fix(scene: &mut Scene<'_>, id: &str) {
    let fix = eventually("the condition appears", || {
        let all = scene.conditions();
        let fix = all.iter().find(|it| it["id"] == id).and_then(|it| it["remedy"].as_str());
        fix.map(str::to_owned).ok_or(all)
    });
    scene.host(0).shell(fix.split('`').nth(1).unwrap());
    until("the condition ends", || scene.conditions().iter().all(|it| it["id"] != id));
}

pub fn include_and_change_password(scene: &mut Scene<'_>) {
    let claim = format!("files-{}", BOARDS[1]);
    let annotate = |scene: &Scene<'_>, annotation: &str| {
        scene.host(0).shell(&format!("kubectl annotate --overwrite pvc {claim} {annotation}"));
    };
    annotate(scene, "k3s-server.io/backup-");
    scene.run(&["volume", "enable"]);
    apply_fix(scene, "volume-not-copied");
    until("the first backup", || {
        let listed = scene.run(&["volume", "list", "-o", "json", &claim]);
        serde_json::from_str::<Json>(&listed).unwrap()["generations"][0].is_object()
    });
    annotate(scene, "k3s-server.io/backup-pause=never");
    apply_fix(scene, "volume-annotation-invalid");

    // The stores run restic inside the sandbox of their unit.
    let old = scene.run(&["volume", "password"]);
    scene.run(&["volume", "password", "--change"]);
    assert_ne!(scene.run(&["volume", "password"]), old);
    print!("{}", scene.run(&["volume", "backup", &claim]));
    annotate(scene, "k3s-server.io/backup=false");
    scene.run(&["volume", "disable"]);
}
