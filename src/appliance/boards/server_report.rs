//! One server's report, and the message that carries it. A section is encoded and decoded once for
//! each change.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use k3s_server_base::task_health;

/// One named part of a server's report. Other releases read it, so a new field needs a default.
pub trait ReportSection:
    Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static
{
    /// The section's name in the report. It must never change.
    const NAME: &'static str;
}

/// The identity of one state of a server's report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReportVersion {
    /// A random id that changes at every start of the server.
    run: u64,
    /// The number of changes during this run. It orders reports, because requests and responses may
    /// arrive out of order.
    version: u64,
}

impl ReportVersion {
    /// Returns whether a report of this version has all changes up to `other`.
    pub(super) const fn includes(self, other: Self) -> bool {
        self.run == other.run && self.version >= other.version
    }
}

#[derive(Debug)]
struct Section {
    /// The version of the report with which this content has arrived.
    changed_in: u64,
    /// The encoded form, which keeps the fields of later releases.
    json: String,
    /// The local task that has published this content.
    publisher: Option<&'static str>,
    /// The typed forms. A module may read a part of a section through a type of its own.
    values: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl Section {
    fn value<S: ReportSection>(&self) -> Option<Arc<S>> {
        let mut values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(value) = values.iter().find_map(|it| Arc::clone(it).downcast().ok()) {
            return Some(value);
        }

        let value: Arc<S> = Arc::new(serde_json::from_str(&self.json).ok()?);
        values.push(Arc::<S>::clone(&value));
        Some(value)
    }
}

/// A report on the network. It has either `sections` or `changes`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ReportMessage {
    run: u64,
    version: u64,
    /// All sections, for a receiver that has no version of this report.
    #[serde(skip_serializing_if = "Option::is_none")]
    sections: Option<BTreeMap<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<ChangedSections>,
    /// The version of the receiver's report that the sender has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) acknowledged: Option<ReportVersion>,
}

/// The sections that have changed after the version `since`.
#[derive(Debug, Serialize, Deserialize)]
struct ChangedSections {
    since: u64,
    sections: BTreeMap<String, Value>,
}

impl ReportMessage {
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes a message. An unreadable one counts as a report without sections.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    pub(super) const fn version(&self) -> ReportVersion {
        ReportVersion { run: self.run, version: self.version }
    }

    pub(super) const fn is_partial(&self) -> bool {
        self.changes.is_some()
    }
}

/// The sections that one server has published. None is removed during a run.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerReport {
    pub(super) id: ReportVersion,
    sections: BTreeMap<String, Arc<Section>>,
}

impl ServerReport {
    pub(super) const fn new(run: u64) -> Self {
        Self { id: ReportVersion { run, version: 0 }, sections: BTreeMap::new() }
    }

    pub(super) fn get<S: ReportSection>(&self) -> Option<Arc<S>> {
        self.sections.get(S::NAME)?.value()
    }

    pub(super) fn set<S: ReportSection>(&mut self, value: &S) {
        self.id.version += 1;
        let section = Section {
            changed_in: self.id.version,
            json: serde_json::to_string(value).unwrap_or_default(),
            publisher: task_health::name(),
            values: Mutex::new(vec![Arc::new(value.clone())]),
        };
        self.sections.insert(S::NAME.to_owned(), Arc::new(section));
    }

    /// Sets a section that another process has encoded.
    pub(super) fn set_encoded(&mut self, name: String, json: String) {
        self.id.version += 1;
        let changed_in = self.id.version;
        let publisher = task_health::name();
        let section = Section { changed_in, json, publisher, values: Mutex::default() };
        self.sections.insert(name, Arc::new(section));
    }

    /// Replaces the sections of a task by `null`, which every release reads as absent.
    pub(super) fn withdraw(&mut self, task: &str) {
        let of_task = self.sections.iter().filter(|(_, section)| section.publisher == Some(task));
        let names: Vec<_> = of_task.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.set_encoded(name, Value::Null.to_string());
        }
    }

    /// Returns the message for a receiver that has the version `held` of this report, or none.
    pub(super) fn message(&self, held: Option<ReportVersion>) -> ReportMessage {
        let since = held.filter(|held| self.id.includes(*held)).map(|held| held.version);

        let mut sections = BTreeMap::new();
        for (name, section) in &self.sections {
            if since.is_none_or(|since| section.changed_in > since) {
                let value = serde_json::from_str(&section.json).unwrap_or_default();
                sections.insert(name.clone(), value);
            }
        }

        let ReportVersion { run, version } = self.id;
        let mut message = ReportMessage { run, version, ..ReportMessage::default() };
        match since {
            Some(since) => message.changes = Some(ChangedSections { since, sections }),
            None => message.sections = Some(sections),
        }
        message
    }

    /// Returns the report that a message describes, or `None` if the message has only the changes
    /// to a version that `known` lacks.
    pub(super) fn received(message: ReportMessage, known: Option<&Self>) -> Option<Self> {
        let id = message.version();
        let mut report = Self { id, sections: BTreeMap::new() };

        let sections = match message.changes {
            Some(ChangedSections { since, sections }) => {
                let base = ReportVersion { run: id.run, version: since };
                report.sections.clone_from(&known.filter(|it| it.id.includes(base))?.sections);
                sections
            }
            None => message.sections.unwrap_or_default(),
        };

        for (name, value) in sections {
            let json = value.to_string();
            let section =
                Section { changed_in: id.version, json, publisher: None, values: Mutex::default() };
            report.sections.insert(name, Arc::new(section));
        }
        Some(report)
    }
}
