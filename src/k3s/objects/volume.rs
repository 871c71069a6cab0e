//! Finds the directory and the node of a PersistentVolume, changes that node, keeps pods from
//! starting on the volume, and postpones its deletion.

use prost::Message as _;

use super::Object as _;
use super::schema::{NodeObject, NodeSelector, NodeSelectorRequirement, Pair, PersistentVolume};
use super::wire::{self, EncodedFields, METADATA, SPEC};

const ANNOTATIONS: u32 = 12;
const PAIR_VALUE: u32 = 2;

/// The path from `PersistentVolumeSpec` to its `NodeSelectorTerm`s.
const NODE_AFFINITY: u32 = 9;
const REQUIRED: u32 = 1;
const TERMS: u32 = 1;

/// The two lists of requirements in a term, and the values of a requirement.
const MATCH_EXPRESSIONS: u32 = 1;
const MATCH_FIELDS: u32 = 2;
const VALUES: u32 = 3;

/// The annotation in which local-path-provisioner records the name of the Node.
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";

/// The annotation that names the provisioner which deletes a volume's files.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The prefix that makes [`PROVISIONED_BY`] name no provisioner.
///
/// A provisioner then ignores the volume; see `isProvisionerForVolume` in
/// sig-storage-lib-external-provisioner's `controller/controller.go`. Kubernetes leaves it to that
/// unknown provisioner; see `findDeletablePlugin` in
/// `pkg/controller/volume/persistentvolume/pv_controller.go`.
pub const POSTPONED: &str = "last-copy.k3s-server.io/";

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const NAME_FIELD: &str = "metadata.name";

/// A label that no Node has. While a volume's affinity requires it, the scheduler places no pod
/// with that volume, and the kubelet does not mount it.
const HOLD_LABEL: &str = "k3s-server.io/volume-is-being-restored";

impl PersistentVolume {
    /// Returns the path of a `local` or `hostPath` volume.
    pub fn path(&self) -> Option<&str> {
        let source = &self.spec.source;
        source.local.as_ref().or(source.host_path.as_ref()).map(|path| &*path.name)
    }

    /// Returns whether local-path-provisioner made the volume. The owner can choose the
    /// provisioner's name, and its older releases do not record the Node.
    pub fn is_local_path(&self) -> bool {
        let annotations = &self.metadata.annotations;
        annotations.contains_key(SELECTED_NODE)
            || annotations.get(PROVISIONED_BY).is_some_and(|name| name.contains("local-path"))
    }

    /// Returns whether the volume's claim was deleted.
    pub fn is_released(&self) -> bool {
        matches!(&*self.status.phase, "Released" | "Failed")
    }

    /// Returns whether a provisioner deletes the volume's files after its claim.
    pub fn is_disposable(&self) -> bool {
        self.spec.reclaim_policy == "Delete"
            && self.metadata.annotations.contains_key(PROVISIONED_BY)
    }

    /// Returns whether [`postponed`] keeps the provisioner from deleting the volume.
    pub fn is_postponed(&self) -> bool {
        let provisioner = self.metadata.annotations.get(PROVISIONED_BY);
        provisioner.is_some_and(|name| name.starts_with(POSTPONED))
    }

    /// Returns whether [`held`] keeps pods from starting on the volume.
    pub fn is_held(&self) -> bool {
        self.own_affinity() != self.spec.affinity.required
    }

    /// Returns the node affinity without a hold.
    fn own_affinity(&self) -> Option<NodeSelector> {
        let mut affinity = self.spec.affinity.required.clone()?;
        affinity.terms.iter_mut().for_each(|term| term.labels.retain(|it| it.key != HOLD_LABEL));
        Some(affinity)
    }

    /// Returns the name of the Node that has the volume's directory, unless that is ambiguous.
    ///
    /// The affinity decides, because the scheduler follows it. It selects by any label, whose value
    /// need not be a Node's name. If no Node matches, that Node was deleted or has lost its label.
    pub fn node(&self, nodes: &[NodeObject]) -> Option<String> {
        let affinity = self.own_affinity();
        let affinity = affinity.as_ref();
        let matching = nodes.iter().filter(|node| affinity.is_none_or(|it| node.matches(it)));
        let matching: Vec<_> = matching.map(|node| &node.metadata.name).collect();
        let selected = self.metadata.annotations.get(SELECTED_NODE).filter(|it| !it.is_empty());
        let named = || {
            let terms = affinity?.terms.iter();
            let rules = terms.flat_map(|term| term.labels.iter().chain(&term.fields));
            let mut names = rules
                .filter(|rule| rule.operator == "In")
                .filter(|rule| [HOSTNAME_LABEL, NAME_FIELD].contains(&&*rule.key))
                .flat_map(|rule| &rule.values);
            names.next().filter(|first| names.all(|other| other == *first))
        };
        let node = match matching[..] {
            [] => selected.or_else(named),
            [only] if affinity.is_some() => Some(only),
            [only] => selected.or(Some(only)),
            _ => selected.or_else(named).filter(|it| affinity.is_none() || matching.contains(it)),
        };
        node.cloned()
    }
}

/// Changes the value of an annotation, if the object has it.
fn change_annotation(object: &mut EncodedFields, key: &str, change: &dyn Fn(&str) -> String) {
    object.each(METADATA, |metadata| {
        metadata.each(ANNOTATIONS, |annotation| {
            let present = annotation.read::<Pair>();
            if present.key == key {
                annotation.set(PAIR_VALUE, change(&present.value));
            }
        });
    });
}

/// Changes the `In` requirements of an affinity term to the values that this Node has.
fn select_node(term: &mut EncodedFields, node: &NodeObject) {
    for list in [MATCH_EXPRESSIONS, MATCH_FIELDS] {
        term.each(list, |requirement| {
            let NodeSelectorRequirement { key, operator, .. } = requirement.read();
            let value = match node.metadata.labels.get(&key) {
                Some(label) => label,
                None if key == NAME_FIELD => &node.metadata.name,
                None => return,
            };
            if operator == "In" {
                requirement.set(VALUES, value.as_str());
            }
        });
    }
}

/// Returns the stored volume with its affinity changed to the labels of the Node `to`, or `None` if
/// nothing changes. Fails with the reason if no such affinity would select that Node.
pub fn moved(volume: &[u8], to: &str, nodes: &[NodeObject]) -> Result<Option<Vec<u8>>, String> {
    let mut node = nodes.iter().find(|node| node.metadata.name == to).cloned().unwrap_or_default();
    to.clone_into(&mut node.metadata.name);
    node.metadata.labels.entry(HOSTNAME_LABEL.to_owned()).or_insert_with(|| to.to_owned());

    let edited = wire::edited(volume, |volume| {
        change_annotation(volume, SELECTED_NODE, &|_| to.to_owned());
        each_term(volume, &|term| select_node(term, &node));
    });

    let Some(result) = PersistentVolume::read(edited.as_deref().unwrap_or(volume)) else {
        return Ok(None);
    };
    match result.own_affinity() {
        Some(affinity) if node.matches(&affinity) => Ok(edited),
        Some(affinity) => {
            let rules = affinity.terms.into_iter().flat_map(|term| term.labels);
            let keys: Vec<_> = rules.map(|rule| rule.key).collect();
            let keys = keys.join(", ");
            Err(format!("its node affinity needs the label {keys} on the Node {to}"))
        }
        None => Err("it has no node affinity, so every node uses the same path".to_owned()),
    }
}

/// Returns the stored volume with an affinity that no Node satisfies, or `None` if it has no
/// affinity. Running pods are not affected.
pub fn held(volume: &[u8]) -> Option<Vec<u8>> {
    let hold = NodeSelectorRequirement {
        key: HOLD_LABEL.to_owned(),
        operator: "Exists".to_owned(),
        values: Vec::new(),
    };
    wire::edited(volume, |it| {
        each_term(it, &|term| term.add(MATCH_EXPRESSIONS, hold.encode_to_vec()))
    })
}

/// Undoes [`held`]. Returns `None` if the volume has no hold.
pub fn without_hold(volume: &[u8]) -> Option<Vec<u8>> {
    let is_hold =
        |rule: &[u8]| NodeSelectorRequirement::decode(rule).is_ok_and(|it| it.key == HOLD_LABEL);
    wire::edited(volume, |it| each_term(it, &|term| term.remove(MATCH_EXPRESSIONS, is_hold)))
}

/// Returns the stored volume in a form that its provisioner does not delete, or `None` if it has no
/// provisioner.
///
/// The reclaim policy stays as it is. If it were `Retain` meanwhile, an owner who sets `Retain` to
/// save the files would change nothing, and would lose them afterwards.
pub fn postponed(volume: &[u8]) -> Option<Vec<u8>> {
    let prefixed = |name: &str| format!("{POSTPONED}{}", name.trim_start_matches(POSTPONED));
    wire::edited(volume, |it| change_annotation(it, PROVISIONED_BY, &prefixed))
}

/// Undoes [`postponed`]. Returns `None` if the volume's deletion is not postponed.
pub fn without_postponement(volume: &[u8]) -> Option<Vec<u8>> {
    let original = |name: &str| name.trim_start_matches(POSTPONED).to_owned();
    wire::edited(volume, |it| change_annotation(it, PROVISIONED_BY, &original))
}

fn each_term(volume: &mut EncodedFields, edit: &dyn Fn(&mut EncodedFields)) {
    let affinity = |it: &mut EncodedFields| it.each(REQUIRED, |it| it.each(TERMS, edit));
    volume.each(SPEC, |spec| spec.each(NODE_AFFINITY, affinity));
}
