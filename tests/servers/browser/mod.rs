//! Tests of the status page in a real browser, against real servers.
//!
//! The servers and the browser are in the namespaces of a `Lan`, which has no route to the outside.
//! The page's time limits are asserted on the simulated clock of `clock.js`.

mod chromium;
mod panels;

use std::fs;

use serde_json::json;

use self::chromium::Browser;
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::lan::{Lan, inside};
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;

/// The age in milliseconds by which the page must be marked as old.
const AGE_MAX: u64 = 30_000;

/// The time in milliseconds within which the page must notice its server's return.
const RECOVERY_MAX: u64 = 15_000;

/// The visible headline.
const HEADLINE: &str = "document.querySelector('.answer:not([hidden])')";

/// The text that the reader sees.
const VISIBLE_TEXT: &str = "document.body.innerText";

fn page_of(machine: &Machine) -> String {
    format!("http://{}/", machine.at(2381))
}

/// Runs a k3s-server command in the network namespace of a server.
fn run(server: &Machine, arguments: &[&str]) -> CommandResult {
    CommandResult::of(&mut inside(server.place.unwrap().own, &server.program(arguments)))
}

/// Opens a server's page at `url`, and waits until it shows the servers.
fn open(machine: &Machine, url: &str) -> Browser {
    let mut browser = Browser::beside(machine).with_simulated_clock();
    browser.open(url);
    update_until(&mut browser, "document.querySelector('.board')");
    browser
}

/// Lets the page update itself until a JavaScript expression is true.
#[track_caller]
fn update_until(browser: &mut Browser, expression: &str) {
    until(expression, || {
        browser.value("clock.nextUpdate()");
        browser.text(VISIBLE_TEXT);
        browser.value(&format!("Boolean({expression})")) == true
    });
}

/// Returns a selector for the entry of a condition.
fn condition(key: &str) -> String {
    format!(".conditions > [data-key^=\"{key}\"]")
}

fn update_until_shown(browser: &mut Browser, selector: &str) {
    update_until(browser, &format!("document.querySelector('{selector}')"));
}

fn is_marked_as_old(browser: &mut Browser) -> bool {
    browser.text(&format!("{HEADLINE}.id")) == "old"
}

/// Returns the headline's text and colour, and the tab's title and icon.
fn appearance(browser: &mut Browser) -> [String; 4] {
    [
        format!("{HEADLINE}.querySelector('h1').innerText"),
        format!("getComputedStyle({HEADLINE}).borderColor"),
        "document.title".to_owned(),
        "document.querySelector('link[rel=icon]').href".to_owned(),
    ]
    .map(|expression| browser.text(&expression))
}

#[track_caller]
fn assert_marked_as_old(browser: &mut Browser, while_current: &[String; 4]) {
    assert!(is_marked_as_old(browser), "{}", browser.text(VISIBLE_TEXT));
    for (now, before) in appearance(browser).iter().zip(while_current) {
        assert_ne!(now, before);
    }
    assert!(!browser.text(VISIBLE_TEXT).contains("All is well"));

    let since = browser.text(&format!("{HEADLINE}.querySelector('time').innerText"));
    assert!(since.contains(':'), "{since}");
    assert_mentions(&browser.text("document.title"), &["pi-1", &since[..3]]);
}

#[track_caller]
fn assert_recovers(browser: &mut Browser) {
    // The page stays old until the server has an overview again.
    until("the page is current", || {
        let waited = browser.value("clock.nextUpdate()").as_u64().unwrap();
        assert!(waited <= RECOVERY_MAX, "{waited} ms");
        !is_marked_as_old(browser)
    });
}

#[test]
fn as_root_page_is_marked_as_old_while_its_server_is_silent_or_refuses() {
    let lan = Lan::new(3);
    let mut cluster = Cluster::of_places(&lan, 3);
    let [first, second, third] = &mut cluster.machines[..] else { unreachable!() };
    let browser = &mut open(first, &page_of(first));
    let while_current = appearance(browser);
    assert_eq!(browser.value("document.getAnimations().length"), 0, "the script needs no cover");

    first.pause();
    browser.value(&format!("clock.advance({AGE_MAX})"));
    assert_marked_as_old(browser, &while_current);
    let links = browser.value(&format!("[...{HEADLINE}.querySelectorAll('a')].map(a => a.href)"));
    assert_eq!(links, json!([page_of(second), page_of(third)]));

    first.resume();
    assert_recovers(browser);

    first.kill();
    browser.value("clock.nextUpdate()");
    assert_marked_as_old(browser, &while_current);
    // A long outage does not slow the retries down.
    browser.value("clock.advance(120000)");
    first.up();
    assert_recovers(browser);

    // The mark is there at the moment of waking, before any request has failed.
    first.pause();
    browser.value(&format!("clock.sleepAndWake({AGE_MAX})"));
    assert_marked_as_old(browser, &while_current);
    first.resume();
    assert_recovers(browser);
}

#[test]
fn as_root_update_keeps_the_selection_the_focus_the_zoom_and_the_position() {
    let lan = Lan::new(3);
    let mut cluster = Cluster::of_places(&lan, 3);
    let [first, second, third] = &mut cluster.machines[..] else { unreachable!() };
    // Neither this address nor the link to a download may end the updates.
    let browser = &mut open(first, &format!("{}#", page_of(first)));
    browser.click("footer a");

    // The reader has zoomed in on a card, above which a condition appears.
    let card = "document.querySelectorAll('.board h3')[1]";
    let view = format!(
        "[Math.round(scrollY + {card}.getBoundingClientRect().top - visualViewport.pageTop), \
         visualViewport.scale, document.activeElement.textContent, getSelection().toString()]"
    );
    browser.devtools("Emulation.setPageScaleFactor", &json!({ "pageScaleFactor": 2 }));
    browser.value(&format!("getSelection().selectAllChildren({card})"));
    browser.value("document.querySelector('footer a').focus()");
    browser.value(&format!("{card}.scrollIntoView({{ block: 'center' }})"));
    let before = browser.value(&view);
    assert_eq!(before.as_array().unwrap()[1..], [json!(2), json!("Metrics"), json!("pi-2")]);

    third.kill();
    update_until_shown(browser, &condition("server-away pi-3"));
    let after = browser.value(&view);
    assert!(after[0].as_i64().unwrap().abs_diff(before[0].as_i64().unwrap()) <= 1, "{after}");
    assert_eq!(after.as_array().unwrap()[1..], before.as_array().unwrap()[1..]);
    let cards = browser.value("[...document.querySelectorAll('.board h3')].map(h => h.innerText)");
    assert_eq!(cards, json!(["pi-1", "pi-2", "pi-3"]));

    // One tap selects the last choice's command, which stays selected while the page changes.
    browser.devtools("Emulation.setPageScaleFactor", &json!({ "pageScaleFactor": 1 }));
    second.kill();
    let last_choice = format!("{} .choices > li:nth-child(3)", condition("no-quorum"));
    update_until_shown(browser, &last_choice);
    browser.click(&format!("{last_choice} code:last-of-type"));
    let command = "runuser -u k3s-server -- k3s-server server --cluster-reset";
    assert_eq!(browser.text("getSelection().toString()"), command);
    let text = browser.value(VISIBLE_TEXT);
    update_until(browser, &format!("{VISIBLE_TEXT} !== {text}"));
    assert_eq!(browser.text("getSelection().toString()"), command);

    assert_no_word_is_broken(browser);
}

#[test]
fn as_root_page_stays_while_its_server_starts_and_long_names_wrap() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::empty();
    let server = cluster.add();
    server.name = "raspberrypi-livingroom-shelf-behind-the-television-01".to_owned();
    server.address = lan.address(0);
    server.place = Some(lan.place(0));
    server.configure("cluster-init: true\n");
    server.up();
    run(server, &["etcd-snapshot", "save"]).done();
    let browser = &mut open(server, &page_of(server));
    update_until_shown(browser, ".files code");
    assert_no_text_is_cut(browser);

    let heading = "document.querySelector('#backups h2')";
    let position = format!("{heading}.getBoundingClientRect().top");
    browser.value(&format!("{heading}.scrollIntoView({{ block: 'center' }})"));
    let before = browser.value(&position).as_f64().unwrap();

    // A server whose data is gone, and whose cluster does not respond, never finishes its start.
    server.stop();
    fs::remove_dir_all(server.db_dir()).unwrap();
    server.configure("server: https://127.0.0.9:6443\ntoken: one-secret-for-all-boards\n");
    server.start();
    update_until(browser, &format!("{HEADLINE}.innerText.includes('starting')"));

    assert!(is_marked_as_old(browser));
    assert_eq!(browser.value("document.querySelectorAll('.board').length"), 1);
    let after = browser.value(&position).as_f64().unwrap();
    assert!((after - before).abs() <= 2.0, "from {before} to {after}");

    server.kill();
    update_until(browser, &format!("{HEADLINE}.innerText.includes('No answer')"));
    server.configure("cluster-init: true\n");
    server.up();
    update_until(browser, &format!("{HEADLINE}.id === 'current'"));
}

fn set_width(browser: &mut Browser, width: u32) {
    let screen = json!({ "width": width, "height": 700, "deviceScaleFactor": 1, "mobile": true });
    browser.devtools("Emulation.setDeviceMetricsOverride", &screen);
}

/// Asserts that no element hides a part of its text, and that the page is not too wide.
fn assert_no_text_is_cut(browser: &mut Browser) {
    let cut = "[...document.querySelectorAll('h1, h3, p, dd, .word')]\
               .filter(it => it.scrollWidth > it.clientWidth + 1).map(it => it.innerText)";
    for width in [1_280, 320] {
        set_width(browser, width);
        assert_eq!(browser.value(cut), json!([]), "at {width} px");
        assert_eq!(browser.value("document.documentElement.scrollWidth"), width);
    }
}

/// Asserts that no word spans two lines, and that the page is not too wide.
fn assert_no_word_is_broken(browser: &mut Browser) {
    let broken_words = r"(() => {
        const broken = [];
        const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
        while (texts.nextNode()) {
            for (const word of texts.currentNode.data.matchAll(/\S*-\S*|\w+/g)) {
                const range = new Range();
                range.setStart(texts.currentNode, word.index);
                range.setEnd(texts.currentNode, word.index + word[0].length);
                if (range.getClientRects().length > 1) broken.push(word[0]);
            }
        }
        return broken;
    })()";

    for width in (320..=420).step_by(20) {
        set_width(browser, width);
        assert_eq!(browser.value(broken_words), json!([]), "at {width} px");
        assert_eq!(browser.value("document.documentElement.scrollWidth"), width);
    }
}

#[test]
fn as_root_hostile_name_stays_text_and_no_other_script_runs() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::of_places(&lan, 1);
    let server = &mut cluster.machines[0];
    let name = "<img src=x onerror=window.ran=1><script>window.ran=1";
    let directory = server.dir.join(name);
    server.stop();
    server.set(&format!("etcd-snapshot-dir: '{}'\n", directory.display()));
    server.up();
    let browser = &mut open(server, &page_of(server));

    // The name arrives with an update, in the error of a backup.
    fs::write(&directory, "no directory").unwrap();
    assert_ne!(run(server, &["etcd-snapshot", "save"]).status, 0);
    update_until_shown(browser, &condition("backup-failed"));

    assert_mentions(&browser.text(VISIBLE_TEXT), &[name]);
    assert_eq!(browser.value("document.querySelectorAll('body img, body script').length"), 0);
    let other_requests = "performance.getEntriesByType('resource').map(entry => entry.name)\
                          .filter(url => url !== location.href)";
    assert_eq!(browser.value(other_requests), json!([]));

    // The policy stops a script even if it gets into the page.
    browser.value(
        "document.body.append(Object.assign(document.createElement('script'), \
         { text: 'window.ran = 1' }))",
    );
    assert_eq!(browser.value("'ran' in window"), false);
}

#[test]
fn as_root_hidden_tab_sends_one_request_in_ten_seconds_and_a_frozen_one_is_marked() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::of_places(&lan, 1);
    let server = &mut cluster.machines[0];
    let browser = &mut open(server, &page_of(server));
    // A headless browser has no hidden tabs.
    browser.value("void Object.defineProperty(document, 'hidden', { value: true })");

    assert_eq!(browser.value("clock.nextUpdate()"), 10_000);
    browser.value("document.dispatchEvent(new Event('freeze'))");
    assert!(is_marked_as_old(browser));

    server.kill();
    for _ in 0..3 {
        assert_eq!(browser.value("clock.nextUpdate()"), 10_000);
    }
}

#[test]
fn as_root_page_updates_at_an_address_with_the_password_for_a_proxy() {
    let lan = Lan::new(1);
    let cluster = Cluster::of_places(&lan, 1);
    let server = &cluster.machines[0];
    let browser = &mut open(server, &format!("http://owner:secret@{}/", server.at(2381)));

    browser.value("clock.nextUpdate()");
    assert!(!is_marked_as_old(browser));
}

#[test]
fn as_root_page_reloads_itself_without_scripts() {
    let lan = Lan::new(1);
    let cluster = Cluster::of_places(&lan, 1);
    let server = &cluster.machines[0];
    let mut browser = Browser::beside(server);
    browser.devtools("Emulation.setScriptExecutionDisabled", &json!({ "value": true }));

    browser.open(&format!("{}#", page_of(server)));
    let loaded = until("the page", || browser.try_value("performance.timeOrigin"));

    until("a reload", || browser.try_value("performance.timeOrigin").is_ok_and(|at| at != loaded));

    // If no reload came, an animation would cover the headline.
    let cover = "getComputedStyle(document.getElementById('current'), '::after').visibility";
    let after_animations = format!("(document.getAnimations().forEach(a => a.finish()), {cover})");
    until("the cover", || browser.try_value(&after_animations).is_ok_and(|it| it == "visible"));
}
