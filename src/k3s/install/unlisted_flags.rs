//! The installer's flags that our table lacks. They are written to the file if K3s knows them.

use std::path::Path;

use crate::BoardRole;
use crate::generated_config::settings::{self, K3sSetting};
use crate::service::known_flags::KnownFlags;
use k3s_server_settings::config::{self, UnlistedSetting};

/// The flags of one command line that our table lacks, in their order.
#[derive(Default)]
pub struct UnlistedFlags(Vec<UnlistedSetting>);

/// A configuration file with the unlisted flags.
pub(super) struct EditedFile {
    pub(super) text: String,
    /// The keys whose lines were added or replaced.
    pub(super) changed: Vec<String>,
}

impl UnlistedFlags {
    /// Adds a flag. K3s decides whether a repeated flag is a list.
    pub(super) fn add(&mut self, name: &str, value: &str) {
        let value = value.trim().to_owned();
        match self.0.iter_mut().find(|setting| setting.name == name) {
            Some(setting) => setting.values.push(value),
            None => self.0.push(UnlistedSetting {
                name: name.to_owned(),
                values: vec![value],
                append: false,
                positions: Vec::new(),
            }),
        }
    }

    /// Returns the first flag that this K3s does not confirm for either role. A worker's command
    /// line may have the flags of a server.
    pub(super) fn first_unknown_to(&self, program: &Path, role: BoardRole) -> Option<&str> {
        let has =
            |role, name| KnownFlags::of(program, role).and_then(|it| it.has(name)) == Some(true);
        let mut names = self.0.iter().map(|setting| setting.name.as_str());
        names.find(|name| !has(role, name) && !has(BoardRole::Server, name))
    }

    /// Writes the flags into the text of the main file. `present` holds what all files set so far.
    /// Fails with the name of a flag whose line the installer has not written, or cannot write.
    pub(super) fn write(
        &self,
        text: &str,
        present: &[UnlistedSetting],
    ) -> Result<EditedFile, &str> {
        let mut file = EditedFile { text: text.to_owned(), changed: Vec::new() };

        for wanted in &self.0 {
            let name = wanted.name.as_str();
            let before = present.iter().find(|setting| setting.name == name);
            if before.is_some_and(|before| before.values == wanted.values) {
                continue;
            }

            if let Some(before) = before {
                let old_line = format!("\n{}", line(before));
                if before.positions.len() > 1 || !file.text.contains(&old_line) {
                    return Err(name);
                }
                file.text = file.text.replacen(&old_line, "\n", 1);
            }
            file.text += &line(wanted);

            let read_back = config::read_unnamed_layer(file.text.as_bytes()).0.unlisted.pop();
            if read_back.is_none_or(|it| it.name != name || it.values != wanted.values) {
                return Err(name);
            }
            file.changed.push(name.to_owned());
        }

        Ok(file)
    }
}

fn line(setting: &UnlistedSetting) -> String {
    settings::file(&[], K3sSetting::unlisted(setting).as_slice())
}
