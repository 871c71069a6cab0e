//! Turns the arguments of `config apply` into the settings that the operator asks for.

use std::collections::BTreeSet;

use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::entries::{self, EntryId, FileOutline};
use k3s_server_k3s::shared_settings::shared_values::{self, SharedValues};
use k3s_server_k3s::shared_settings::three_way::AppliedFile;
use k3s_server_settings::config::{ConfigKey, ConfigLayer, MergedSettings};

/// The settings to apply. Never log them: they may contain secrets.
#[derive(Clone, Default)]
pub struct ApplyRequest {
    pub file: AppliedFile,
    /// The values for the whole cluster that are not merged with its present ones.
    pub(super) exact: SharedValues,
    /// The keys of `--make-equal`.
    pub(super) made_equal: BTreeSet<String>,
    /// The entries that the operator has deleted in the file of the local server.
    pub(super) deleted_here: FileOutline,
    /// The file that the local server has taken from its boot partition, if there was one.
    pub boot_file: Option<FileOutline>,
}

impl ApplyRequest {
    /// Creates the request for a file. `settings` also has the critical flags from the environment.
    pub fn of_file(
        layer: &ConfigLayer,
        settings: &MergedSettings,
        made_equal: BTreeSet<String>,
    ) -> Self {
        let file = AppliedFile::of(settings);

        let mut exact = SharedValues::new();
        for key in
            shared_values::keys(BoardRole::Server).filter(|key| shared_values::has_one_value(key))
        {
            // A line such as `disable: []` or `flannel-backend: vxlan` asks for the default.
            let is_named = layer.assignments.iter().any(|it| it.key.name == key.name && !it.append);
            let asks_for_default = is_named && file.get(key.name).is_empty();
            if asks_for_default || made_equal.contains(key.name) {
                exact.insert(key.name.to_owned(), file.get(key.name).to_vec());
            }
        }

        Self { file, exact, made_equal, ..Self::default() }
    }

    /// Creates the request to spread the local server's main file and its critical flags. Its
    /// drop-ins count only for `made_equal`, and for entries of the file that was applied `last`.
    pub fn of_server(
        layers: &[ConfigLayer],
        settings: &MergedSettings,
        main_at_start: &FileOutline,
        last: Option<&AppliedFile>,
        made_equal: BTreeSet<String>,
    ) -> Self {
        let mut file = AppliedFile::of(&entries::main_settings(layers));
        let mut deleted_here = FileOutline::default();
        let main_now = file.outline();
        for (key, id) in main_at_start.entries().filter(|(key, id)| !main_now.get(key).contains(id))
        {
            deleted_here.insert(key, id.clone());
        }

        let with_dropins = AppliedFile::of(&entries::editable_settings(layers));
        let in_force = AppliedFile::of(settings);
        let mut exact = SharedValues::new();
        for key in shared_values::keys(BoardRole::Server) {
            let name = key.name;
            if shared_values::has_one_value(key) {
                exact.insert(name.to_owned(), in_force.get(name).to_vec());
            }

            if made_equal.contains(name) {
                file.set(name, with_dropins.get(name).to_vec());
            } else if let Some(last) = last {
                let mut applied = with_dropins.get(name).to_vec();
                applied.retain(|value| last.get(name).contains(value));
                file.set(name, overlaid(key, file.get(name), applied));
            }
        }

        Self { file, exact, made_equal, deleted_here, boot_file: None }
    }
}

/// Returns the main file's values together with those that an earlier apply has left in drop-ins.
fn overlaid(key: &ConfigKey, main: &[String], mut applied: Vec<String>) -> Vec<String> {
    applied.retain(|value| !main.contains(value));
    let slots: Vec<_> = applied.iter().map(|value| EntryId::of(key, value).slot).collect();

    let mut values = main.to_vec();
    values.retain(|value| !slots.contains(&EntryId::of(key, value).slot));
    values.extend(applied);
    values
}
