//! The state of one running event, and the checks that follow every event.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::api::items;
use crate::apps::{self, Pod};
use crate::clients::is_load_balanced;
use crate::home::{BOARDS, Home, eventually, until};

/// The effects of an event that a user would notice.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The labels of the deleted pods.
    pub deleted: BTreeSet<String>,
    /// The unexpected exits of K3s.
    pub exits: usize,
    /// The number of failed calls, and the time of the last failure in seconds.
    pub app: (usize, u64),
    pub writes: (usize, u64),
    /// The conditions that `status` has shown.
    pub status: BTreeSet<String>,
    pub messages: BTreeSet<String>,
    /// Measurements that are specific to the event.
    pub notes: Vec<String>,
}

pub struct Scene<'a> {
    home: &'a mut Home,
    /// The start of the event, from which all times are counted.
    pub began: Instant,
    before: BTreeMap<String, Pod>,
    exits: usize,
    may_delete: BTreeSet<String>,
    /// The conditions that must cause no notification.
    false_alarms: BTreeSet<&'static str>,
    /// The only conditions that may cause a notification, if the event has named them.
    expected: Option<&'static [&'static str]>,
    outcome: Outcome,
}

impl Deref for Scene<'_> {
    type Target = Home;

    fn deref(&self) -> &Home {
        self.home
    }
}

impl DerefMut for Scene<'_> {
    fn deref_mut(&mut self) -> &mut Home {
        self.home
    }
}

impl<'a> Scene<'a> {
    /// Starts an event, once every app runs on its own board and responds.
    pub fn begin(home: &'a mut Home) -> Self {
        apps::put_in_order(&home.api);
        // The end of the previous event has just waited, unless a pod had to be moved since.
        if home.calm_at.take().is_none_or(|at| Duration::from_secs(2) < at.elapsed()) {
            wait_for_responses(home);
        }
        // Sync, because real pods are older than a few seconds. If containerd loses all trace of a
        // pod that may not restart, the kubelet leaves it pending forever.
        home.lab.hosts.iter().for_each(|host| drop(host.shell("sync -f /")));
        let (before, exits) = (apps::pods(&home.api), home.exits());
        let (may_delete, outcome) = Default::default();
        let false_alarms = ["pods-not-starting", "k3s-state-damaged", "worker-name-taken"].into();
        Self {
            home,
            began: Instant::now(),
            before,
            exits,
            may_delete,
            false_alarms,
            expected: None,
            outcome,
        }
    }

    /// Allows a notification that no boot, rollout or dead board may cause.
    pub fn may_notify(&mut self, id: &str) {
        self.false_alarms.remove(id);
    }

    /// Allows only these notifications, each at most once and with exactly one end.
    pub const fn expect_notifications(&mut self, ids: &'static [&'static str]) {
        self.expected = Some(ids);
    }

    pub fn wait_for_notification(&self, id: &str) {
        until(id, || self.messages.since(self.began).iter().any(|sent| sent.1 == id));
    }

    /// Returns the notifications of this event. `upgrade-unchecked` is left out, because it follows
    /// every upgrade without CoreDNS, and may belong to the previous event.
    pub fn notifications(&self) -> Vec<(Instant, String)> {
        let mut sent = self.messages.since(self.began);
        sent.retain(|(_, id)| id != "upgrade-unchecked");
        sent
    }

    fn assert_notifications(&self, expected: &[&str]) {
        let sent = || self.notifications();
        // The notification of a past event has no end, and may belong to the previous event.
        for (at, id) in sent().iter().filter(|(_, id)| id != "restored" && id != "token-changed") {
            assert!(expected.contains(&&**id), "{id} was notified; expected only {expected:?}");
            until(&format!("one end of {id}"), || {
                self.messages.with_state("end", *at).iter().filter(|it| it.1 == *id).count() == 1
            });
        }
        let ids: Vec<_> = sent().into_iter().map(|(_, id)| id).collect();
        assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "repeated notifications: {ids:?}");
    }

    /// Allows these kinds of pods to be deleted from a board.
    pub fn may_delete(&mut self, kinds: &[&str], at: usize) {
        self.may_delete.extend(kinds.iter().map(|kind| format!("{kind}@{}", BOARDS[at])));
    }

    pub fn note(&mut self, text: String) {
        println!("  {text}");
        self.outcome.notes.push(text);
    }

    /// Notes how long the event has taken so far.
    pub fn note_duration(&mut self) {
        self.note(format!("{} s in all", self.began.elapsed().as_secs()));
    }

    /// Waits until this many seconds after the start of the event.
    pub fn wait_until(&self, seconds: u64) {
        thread::sleep(Duration::from_secs(seconds).saturating_sub(self.began.elapsed()));
    }

    /// Returns the cluster's part of `status`, and checks its headline against the state of K3s.
    fn cluster_status(&self) -> Json {
        let (_, output) = self.command(&["status", "-o", "json"]);
        let first = serde_json::Deserializer::from_str(&output).into_iter::<Json>().next();
        let cluster = first.and_then(Result::ok).unwrap_or_default()["cluster"].take();
        let is_unready = |board: &Json| board["k3s"] == "down" || board["k3s"] == "starting";
        let is_called_well = cluster["headline"].to_string().contains("All is well");
        assert!(!(is_called_well && items(&cluster["boards"]).iter().all(is_unready)), "{cluster}");
        cluster
    }

    /// Waits until the headline of `status` contains this word.
    pub fn wait_for_headline(&self, word: &str) {
        eventually(&format!("a headline with {word}"), || {
            let headline = self.cluster_status()["headline"].to_string();
            if headline.contains(word) { Ok(()) } else { Err(headline) }
        });
    }

    /// Returns the conditions that `status` reports, and records their ids.
    pub fn conditions(&mut self) -> Vec<Json> {
        if self.setup.is_stock {
            return Vec::new();
        }
        let conditions = items(&self.cluster_status()["conditions"]).to_vec();
        let ids = conditions.iter().filter_map(|one| one["id"].as_str());
        self.outcome.status.extend(ids.map(str::to_owned));
        conditions
    }

    pub fn has_condition(&mut self, id: &str) -> bool {
        self.conditions().iter().any(|condition| condition["id"] == id)
    }

    pub fn rollout_status(&self) -> Json {
        let (_, output) = self.command(&["rollout", "status", "-o", "json"]);
        serde_json::from_str(&output).unwrap_or_default()
    }

    pub fn wait_for_catch_up(&self) {
        eventually("the catch-up is done", || {
            let rollout = self.rollout_status()["rollout"].take();
            let is_done = rollout["name"] == "catch-up" && rollout["state"] == "done";
            if is_done { Ok(()) } else { Err(rollout) }
        });
    }

    /// Waits until the Nodes of the Service's endpoints satisfy `are`, and notes when they first
    /// did.
    pub fn time(&mut self, what: &str, are: impl Fn(&[String]) -> bool) {
        let at = eventually(what, || {
            let seen = self.clients.endpoints.since(self.began);
            seen.iter().find(|(_, nodes)| are(nodes)).map(|(at, _)| *at).ok_or(seen.last().cloned())
        });
        self.note(format!("{what} after {} s", (at - self.began).as_secs()));
    }

    /// Returns the labels of the pods that have been deleted since the start of the event.
    pub fn deleted(&self) -> BTreeSet<String> {
        let now = apps::pods(&self.api);
        let is_gone = |uid: &String| now.get(uid).is_none_or(|pod| pod.is_deleted);
        let gone = self.before.iter().filter(|(uid, _)| is_gone(uid));
        gone.map(|(_, pod)| pod.label.clone()).collect()
    }

    /// Waits until the cluster is healthy again, and checks which pods were deleted.
    pub fn end(mut self) -> Outcome {
        self.conditions();
        self.wait_for_nodes();
        wait_for_responses(&self);
        if !self.setup.is_stock {
            self.wait_until_well();
            self.expected.inspect(|expected| self.assert_notifications(expected));
        }
        self.calm_at = Some(Instant::now());
        let seconds = |(count, last): (usize, Duration)| (count, last.as_secs());
        let outcome = Outcome {
            deleted: self.deleted(),
            exits: self.exits().saturating_sub(self.exits),
            app: seconds(self.clients.app.failures(self.began)),
            writes: seconds(self.clients.writes.failures(self.began)),
            messages: self.messages.since(self.began).into_iter().map(|(_, id)| id).collect(),
            ..self.outcome
        };
        println!("  {outcome:?}");
        let unnamed: Vec<_> = outcome.deleted.difference(&self.may_delete).collect();
        assert!(self.home.setup.is_stock || unnamed.is_empty(), "pods were deleted: {unnamed:?}");
        assert_eq!(self.false_alarms.iter().find(|id| outcome.messages.contains(**id)), None);
        outcome
    }
}

/// Waits until every call to the app and the API has succeeded for several seconds.
fn wait_for_responses(home: &Home) {
    let (calm, began) = (Duration::from_secs(8), Instant::now());
    until("the app and the API answer", || {
        let Some(since) = Instant::now().checked_sub(calm).filter(|since| began < *since) else {
            return false;
        };
        let is_calm =
            |calls: Vec<(Instant, bool)>| !calls.is_empty() && calls.iter().all(|it| it.1);
        let endpoints = home.clients.endpoints.since(since).pop().map(|(_, nodes)| nodes.len());
        let has_all = endpoints == Some(BOARDS.len());
        has_all
            && is_calm(home.clients.app.since(since))
            && is_calm(home.clients.writes.since(since))
            && is_load_balanced(&home.api.addresses)
    });
}
