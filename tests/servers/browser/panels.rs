//! The panels of the page: the servers' graphs, the workers, the volumes and the rollout.

use std::fs::File;
use std::thread;

use k3s_server::k3s::objects::schema::PersistentVolume;
use k3s_server::k3s::objects::{Object as _, stored};
use nix::sched::{CloneFlags, setns};
use serde_json::json;

use super::chromium::Browser;
use super::{
    assert_no_word_is_broken, condition, open, page_of, run, set_width, update_until,
    update_until_shown,
};
use crate::security::worker_client;
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::lan::Lan;
use crate::support::machine::{Machine, until};

/// Returns a JavaScript expression for the text of a section, which is empty if there is none.
fn text_of(section: &str) -> String {
    format!("(document.getElementById('{section}')?.innerText ?? '')")
}

fn update_until_says(browser: &mut Browser, section: &str, text: &str) {
    update_until(browser, &format!("{}.includes('{text}')", text_of(section)));
}

fn update_until_gone(browser: &mut Browser, section: &str) {
    update_until(browser, &format!("!document.getElementById('{section}')"));
}

/// Runs a client in the network of a server.
fn beside<T: Send>(server: &Machine, client: impl FnOnce() -> T + Send) -> T {
    let network = File::open(format!("/proc/{}/ns/net", server.place.unwrap().router)).unwrap();
    let in_network = move || {
        setns(network, CloneFlags::CLONE_NEWNET).unwrap();
        client()
    };
    thread::scope(|scope| scope.spawn(in_network).join().unwrap())
}

#[test]
fn as_root_graphs_stay_in_place_while_their_server_dies_and_returns() {
    let lan = Lan::new(3);
    let mut cluster = Cluster::of_places(&lan, 3);
    let [first, second, _] = &mut cluster.machines[..] else { unreachable!() };
    let browser = &mut open(first, &page_of(first));
    let panel = "document.querySelectorAll('.board')[1]";
    let graph = format!("{panel}.querySelector('figure')");
    update_until(browser, &format!("{graph} && {panel}.querySelector('.last')"));

    // No text of that panel is above the graph on the screen.
    browser.value(&format!("{graph}.scrollIntoView()"));
    let assert_in_place = |browser: &mut Browser| {
        let top = browser.value(&format!("{graph}.getBoundingClientRect().top"));
        assert!(top.as_f64().unwrap().abs() <= 2.0, "the graph is at {top}");
    };
    assert_in_place(browser);

    second.kill();
    update_until(browser, &format!("{panel}.querySelector('.note')"));
    assert_in_place(browser);

    second.up();
    update_until(browser, &format!("{panel}.querySelector('.last')"));
    assert_in_place(browser);
}

#[test]
fn as_root_worker_is_listed_and_the_keyboard_selects_the_fix_for_its_absence() {
    const NAME: &str = "raspberrypi-garden-shed";
    let lan = Lan::new(1);
    let cluster = Cluster::of_places(&lan, 1);
    let server = &cluster.machines[0];
    let browser = &mut open(server, &page_of(server));

    let key = beside(server, || worker_client::register(server, NAME));
    let report = json!({ "name": NAME, "key": key, "state": { "k3s": "ready" } });
    until("the worker responds", || {
        beside(server, || worker_client::send_blocking(server, None, &report)).unwrap();
        browser.value("clock.nextUpdate()");
        let text = browser.text(&text_of("workers"));
        text.split_whitespace().eq(["Workers", NAME, "responding"])
    });

    update_until_says(browser, "workers", "not responding");
    update_until_shown(browser, &condition("worker-away"));
    let command = format!("k3s-server rollout forget {NAME}");
    until("the Tab key has selected the command", || {
        let tab = json!({ "type": "keyDown", "key": "Tab", "windowsVirtualKeyCode": 9 });
        browser.devtools("Input.dispatchKeyEvent", &tab);
        browser.text("getSelection().toString()") == command
    });

    assert_no_word_is_broken(browser);
    set_width(browser, 320);
    let is_time_above = "[...document.querySelectorAll('.events li')].map(({ children }) => \
                         children[0].getBoundingClientRect().bottom <= \
                         children[1].getBoundingClientRect().top + 1)";
    let events = browser.value(is_time_above);
    assert!(events[0] == true && !events.to_string().contains("false"), "{events}");
}

#[test]
fn as_root_volume_is_listed_while_it_exists() {
    let lan = Lan::new(1);
    let cluster = Cluster::of_places(&lan, 1);
    let server = &cluster.machines[0];
    let browser = &mut open(server, &page_of(server));
    let name = PersistentVolume::read(stored::VOLUME).unwrap().metadata.name;
    let key = format!("{}{name}", PersistentVolume::PREFIX);

    server.kv().put_bytes(&key, stored::VOLUME).unwrap();
    update_until_says(browser, "volumes", "default/files-pi-2 on pi-2");
    assert_mentions(&browser.text("document.querySelector('#volumes b').innerText"), &["copy"]);
    assert_no_word_is_broken(browser);

    server.kv().delete(&key).unwrap();
    update_until_gone(browser, "volumes");
}

#[test]
fn as_root_rollout_is_shown_until_it_is_cancelled() {
    let lan = Lan::new(1);
    let cluster = Cluster::of_places(&lan, 1);
    let server = &cluster.machines[0];
    let browser = &mut open(server, &page_of(server));

    // The rollout stays pending, because no root unit runs its step here.
    until("the rollout starts", || run(server, &["reboot", "--no-wait"]).status == 0);
    update_until_says(browser, "rollout", "0 of 1 done");
    let progress = "[...document.querySelectorAll('progress')].map(it => [it.value, it.max])";
    assert_eq!(browser.value(progress), json!([[0, 1]]));
    assert_no_word_is_broken(browser);

    run(server, &["rollout", "cancel"]).done();
    update_until_gone(browser, "rollout");
}
