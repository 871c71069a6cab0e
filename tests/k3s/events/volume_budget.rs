//! A camera that keeps replacing its recordings and a small app share the limit of their cards, in
//! a cluster whose owner has set nothing.

use serde_json::Value as Json;

use super::full_card::{FILLER, bytes_above, fill, has_disk_pressure, is_evicted};
use super::notes::Notes;
use crate::api::items;
use crate::home::{BOARDS, SERVERS, until};
use crate::scene::Scene;
use crate::system::host::Host;

/// The board of both apps.
const OWN: usize = 2;

/// The recordings that the camera keeps, and their size. The limit of a card is about 2.6 GB.
const KEPT_RECORDINGS: u32 = 3;
const RECORDING: &str = "300M";
const ALL_RECORDINGS: u32 = 10;

/// The newest generations that a volume keeps by default.
const DEFAULT_GENERATIONS: usize = 8;

const UNUSED_IMAGE: &str = "lab.invalid/unused:1";

pub fn share_the_limit(scene: &mut Scene<'_>) {
    let camera = Notes::start(scene, "camera", OWN);
    let notes = Notes::start(scene, "memo", OWN);
    let receiver = receiver_of(scene, &camera);
    // The kubelet deletes only images that it has known for two minutes.
    import_unused_image(scene.host(receiver));

    for number in 1..=ALL_RECORDINGS {
        record(scene.host(OWN), &camera, number);
        if number >= KEPT_RECORDINGS {
            notes.write(scene, OWN, &format!("note-{number}"));
            print!("{}", scene.run(&["volume", "backup"]));
            assert_within_limit(scene.host(receiver));
        }
    }
    assert_eq!(receiver_of(scene, &camera), receiver, "the camera stays on its card");
    print!("{}{}", scene.run(&["volume", "list"]), scene.run(&["status"]));
    assert!(generations(scene, &camera).len() < DEFAULT_GENERATIONS);
    assert!(generations(scene, &notes).len() >= DEFAULT_GENERATIONS);

    deleted_photo_comes_back(scene, &notes);
    unused_image_costs_no_generation(scene, &camera, receiver);
    own_data_gets_the_space(scene, &camera, receiver);

    for (app, note) in [(&camera, "first".to_owned()), (&notes, format!("note-{ALL_RECORDINGS}"))] {
        let checksums =
            format!("cd {}; find . -type f ! -name seen | sort | xargs cksum", app.path);
        let expected = scene.host(OWN).shell(&checksums);
        app.write(scene, OWN, "lost");
        app.restore(scene, &[app.app, "--restart"], OWN, &note);
        assert_eq!(scene.host(OWN).shell(&checksums), expected);
    }

    assert!(!scene.api.list("/api/v1/pods").iter().any(is_evicted));
    assert!(!SERVERS.iter().any(|at| has_disk_pressure(scene, *at)));
    scene.host(receiver).run(&["rm", FILLER]);
    camera.remove(scene);
    notes.remove(scene);
    scene.run(&["volume", "forget", "--all", "--yes"]);
}

/// Adds a recording, and deletes the oldest one.
fn record(host: &Host, camera: &Notes, number: u32) {
    let oldest = number.saturating_sub(KEPT_RECORDINGS);
    host.shell(&format!(
        "cd {}; head -c {RECORDING} /dev/urandom >recording-{number}; rm -f recording-{oldest}",
        camera.path
    ));
}

fn receiver_of(scene: &Scene<'_>, app: &Notes) -> usize {
    let listed = app.listed(scene);
    let [copy] = items(&listed["copies"]) else { panic!("{listed}") };
    BOARDS.iter().position(|board| copy["target"] == *board).unwrap()
}

fn generations(scene: &Scene<'_>, app: &Notes) -> Vec<u64> {
    let history = scene.run(&["volume", "list", app.app, "-o", "json"]);
    let history: Json = serde_json::from_str(&history).unwrap();
    items(&history["generations"]).iter().map(|it| it["number"].as_u64().unwrap()).collect()
}

fn assert_within_limit(host: &Host) {
    let numbers = host.shell(
        "du -sB1 /var/lib/k3s-server-volumes /var/lib/rancher/k3s/volume-copies 2>/dev/null | \
         awk '{ sum += $1 } END { printf \"%.0f\\n\", sum }'; df -B1 --output=size /var/lib/rancher | tail -n 1",
    );
    let numbers: Vec<u64> = numbers.split_whitespace().map(|it| it.parse().unwrap()).collect();
    assert!(numbers[0] > 0 && numbers[0] <= numbers[1] / 3, "{numbers:?}");
}

fn import_unused_image(host: &Host) {
    // The recipe takes the content of the image's only program from a file.
    host.shell("truncate -s 250M /run/program");
    host.run(&[
        "sh",
        "-c",
        include_str!("../image"),
        "image",
        UNUSED_IMAGE,
        "/run/program",
        "/var/lib/rancher/unused",
    ]);
    host.shell("k3s ctr images import /var/lib/rancher/unused/images/*.tar; rm -r /var/lib/rancher/unused /run/program");
}

/// Deletes a file that has a copy, and fetches it while its app keeps running.
fn deleted_photo_comes_back(scene: &Scene<'_>, app: &Notes) {
    const PHOTO: &str = "my photo [1].jpg";
    const FOUND: &str = "/var/lib/rancher/found";
    let checksum = |at: usize, directory: &str| {
        scene.host(at).shell(&format!("cd {directory}; cksum '{PHOTO}'"))
    };

    scene.host(OWN).shell(&format!("head -c 3M /dev/urandom >'{}/{PHOTO}'", app.path));
    let expected = checksum(OWN, &app.path);
    scene.run(&["volume", "backup", app.app]);
    scene.host(OWN).shell(&format!("rm '{}/{PHOTO}'", app.path));
    scene.run(&["volume", "backup", app.app]);

    let host = scene.host(0);
    print!(
        "{}",
        host.shell(&format!("k3s-server volume get {} '{PHOTO}' --into {FOUND}", app.app))
    );
    assert_eq!(checksum(0, FOUND), expected);
    host.run(&["rm", "-r", FOUND]);
}

/// Fills the card until the kubelet deletes the image that no pod uses.
fn unused_image_costs_no_generation(scene: &Scene<'_>, camera: &Notes, at: usize) {
    let host = scene.host(at);
    let before = generations(scene, camera);
    fill(host, 130);

    until("the kubelet has deleted the image", || {
        !host.shell("k3s ctr images ls -q").contains(UNUSED_IMAGE) && bytes_above(host, 160) > 0
    });
    assert_eq!(generations(scene, camera), before);
}

/// Fills the card to the level of `card-full` with data that the kubelet cannot delete.
fn own_data_gets_the_space(scene: &mut Scene<'_>, camera: &Notes, at: usize) {
    let before = generations(scene, camera).len();
    fill(scene.host(at), 90);

    until("the copies have given space back", || bytes_above(scene.host(at), 100) > 0);
    until("the record shows it", || generations(scene, camera).len() < before);
    scene.note(format!("the camera keeps {} generations", generations(scene, camera).len()));
}
