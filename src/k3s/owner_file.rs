//! Changes one key in the operator's configuration, and leaves every other line as it is.
//!
//! # Invariants
//!
//! - A key is changed by one atomic write to the last file that sets it, so a power cut leaves
//!   either the old value or the new one.
//! - A file is written only if it reads back with the new value, with all other keys unchanged, and
//!   without a new error.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::grant;
use k3s_server_settings::config::{
    self, Assignment, Config, ConfigPaths, ConfigSources, EnvVariables, HostFacts, Problems,
    SourceFile, keys, parse_text,
};

/// The drop-in that is used if the configuration cannot be edited by line, as with JSON.
const DROPIN: &str = "zz-cluster.yaml";

/// Returns the errors that would prevent a start with these files, each given as a name and a text.
pub fn problems_of(files: &[(String, String)]) -> Option<Problems> {
    let source = |(name, text): &(String, String)| SourceFile {
        name: name.clone(),
        bytes: text.clone().into(),
        mode: 0o600,
    };
    let request = ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::new(),
        host: HostFacts { name: Some("board".to_owned()), ..HostFacts::default() },
        paths: ConfigPaths::default(),
    };
    config::resolve(&files.iter().map(source).collect::<Vec<_>>(), Problems::default(), &request)
        .err()
}

/// Sets a key to these values, and returns the file that was changed.
pub fn set(config: &Config, key: &str, values: &[String]) -> io::Result<PathBuf> {
    let mut files = Vec::new();
    for name in config.files() {
        let bytes = fs::read(name)?;
        let text =
            config::decode_text(&bytes).map_err(|_| io::Error::other("the file is not text"))?;
        files.push((name.clone(), text.into_owned()));
    }
    let (name, text) = plan(&files, key, values).map_err(io::Error::other)?;
    // The path may be a link to a file that the operator keeps elsewhere.
    let path = fs::canonicalize(&name).unwrap_or_else(|_| name.into());
    replace(config, &path, &text)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    Ok(path)
}

/// Durably replaces a configuration file. The daemon can read the file, and other users cannot.
pub fn replace(config: &Config, path: &Path, text: &str) -> io::Result<()> {
    grant::file(config, path, text)
}

/// Returns the file to write and its new text.
fn plan(
    files: &[(String, String)],
    key: &str,
    values: &[String],
) -> Result<(String, String), String> {
    let is_dropin = |name: &str| {
        Path::new(name).parent().is_some_and(|dir| dir.extension() == Some("d".as_ref()))
    };
    let sets =
        |text: &str| assignments(text).is_some_and(|all| all.iter().any(|one| one.key.name == key));
    let main = files.iter().find(|(name, _)| !is_dropin(name));
    let first = files.iter().rfind(|(_, text)| sets(text)).or(main).cloned();
    let dropin = match (main, files.last()) {
        (Some((name, _)), _) => format!("{name}.d/{DROPIN}"),
        (None, Some((name, _))) => Path::new(name).with_file_name(DROPIN).display().to_string(),
        (None, None) => keys::DEFAULT_FILE.to_owned(),
    };
    let counts = first.as_ref().is_none_or(|(name, _)| !is_dropin(name) || *name < dropin);
    let second = files.iter().find(|(name, _)| *name == dropin).cloned();
    let second = counts.then(|| second.unwrap_or((dropin, String::new())));
    let edit = |(name, text): (String, String)| Some((name, with_key(&text, key, values)?));
    let edited = first.into_iter().chain(second).find_map(edit);
    let edited = edited.ok_or_else(|| {
        format!("the lines that set `{key}` cannot be edited without changing other keys")
    })?;
    let mut after = files.to_vec();
    match after.iter_mut().find(|(name, _)| *name == edited.0) {
        Some(file) => file.1.clone_from(&edited.1),
        None => after.push(edited.clone()),
    }
    // If the files already had errors, those are due to missing variables or host addresses here.
    match problems_of(&after).filter(|_| problems_of(files).is_none()) {
        Some(problems) => Err(problems.to_string()),
        None => Ok(edited),
    }
}

fn assignments(text: &str) -> Option<Vec<Assignment>> {
    Some(parse_text("", text.as_bytes()).ok()?.0.assignments)
}

fn line(key: &str, values: &[String]) -> Option<String> {
    let word = |text: &String| {
        let is_bare = |c: char| c.is_ascii_lowercase() || c == '-';
        let is_word =
            text.starts_with(|c: char| c.is_ascii_lowercase()) && text.chars().all(is_bare);
        // A JSON string is also a valid YAML string.
        if is_word && config::upstream_reading(text).is_none() {
            text.clone()
        } else {
            serde_json::Value::from(&**text).to_string()
        }
    };
    let words = values.iter().map(word).collect::<Vec<_>>().join(", ");
    Some(if keys::find(key)?.is_list() {
        format!("{key}: [{words}]")
    } else {
        format!("{key}: {words}")
    })
}

/// Replaces all lines that set the key with a single line. Returns `None` if that would change
/// another key.
pub(crate) fn with_key(text: &str, key: &str, values: &[String]) -> Option<String> {
    let before = assignments(text)?;
    let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let indent = " ".repeat(before.first().map_or(0, |first| first.position.column - 1));
    let mut new = Some(format!("{indent}{}{end}", line(key, values)?));
    let mut lines: Vec<String> = text.lines().map(|line| format!("{line}{end}")).collect();
    for one in before.iter().rev().filter(|one| one.key.name == key) {
        let at = one.position.line - 1;
        let is_blank = |line: &str| line.trim().is_empty() || line.trim().starts_with('#');
        let is_continuation = |line: &str| {
            let rest = line.get(indent.len()..).unwrap_or_default();
            rest.starts_with([' ', '\t', ']']) || rest.starts_with("- ")
        };
        let below =
            lines.get(at + 1..)?.iter().take_while(|it| is_blank(it) || is_continuation(it));
        let last = below.enumerate().filter(|(_, line)| !is_blank(line)).last();
        lines.splice(at..=last.map_or(at, |(more, _)| at + 1 + more), new.take());
    }
    let edited: String = lines.into_iter().chain(new).collect();
    let meaning = |all: &[Assignment], is_key: bool| -> Vec<_> {
        let texts = |one: &Assignment| one.items.iter().map(|item| item.text.clone()).collect();
        let some = all.iter().filter(|one| (one.key.name == key) == is_key);
        some.map(|one| -> (_, _, Vec<String>) { (one.key.name, one.append, texts(one)) }).collect()
    };
    let after = assignments(&edited)?;
    let has_it = matches!(&meaning(&after, true)[..], [(_, false, found)] if found == values);
    (has_it && meaning(&before, false) == meaning(&after, false)).then_some(edited)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(files: &[(&str, &str)], key: &str, values: &[&str]) -> Result<String, String> {
        let files: Vec<_> =
            files.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        let values: Vec<_> = values.iter().map(|value| (*value).to_owned()).collect();
        plan(&files, key, &values).map(|(name, text)| format!("{name}|{text}"))
    }

    #[test]
    fn lines_of_the_key_become_one_and_all_others_stay() {
        for (before, after) in [
            ("# mine\ndebug: true", "# mine\ndebug: true\n@\n"),
            ("disable: servicelb\n\n# next\ndebug: true\n", "@\n\n# next\ndebug: true\n"),
            ("disable:\n- servicelb\n# why\n- coredns\nunknown: 1\n", "@\nunknown: 1\n"),
            ("disable: [\n  servicelb,\n]\ndebug: true\n", "@\ndebug: true\n"),
            ("disable: coredns\ndebug: true\ndisable+: servicelb\n", "debug: true\n@\n"),
            ("---\r\n  disable: coredns\r\n  debug: true\r\n", "---\r\n  @\r\n  debug: true\r\n"),
        ] {
            let expected = format!("c|{}", after.replace('@', "disable: [traefik]"));
            assert_eq!(planned(&[("c", before)], "disable", &["traefik"]), Ok(expected));
        }
    }

    #[test]
    fn values_stay_text_and_an_empty_one_overrules_earlier_files() {
        for (key, values, line) in [
            ("disable", &[][..], "disable: []"),
            ("secrets-encryption", &["false"], "secrets-encryption: false"),
            ("system-default-registry", &[""], "system-default-registry: \"\""),
            ("token", &["123456789012"], "token: \"123456789012\""),
            ("token", &["a#b:\"c\"'d'{e}"], "token: \"a#b:\\\"c\\\"'d'{e}\""),
        ] {
            assert_eq!(planned(&[("c", "")], key, values), Ok(format!("c|{line}\n")));
        }
    }

    #[test]
    fn last_file_that_sets_the_key_is_written() {
        let set = |files| planned(files, "disable", &["traefik"]);
        let (main, added) = (("c", "disable: coredns\n"), ("c.d/1.yaml", "disable+: servicelb\n"));
        let (other, json) =
            (("c.d/2.yaml", "debug: true\n"), r#"{"debug": true, "disable": "coredns"}"#);
        let written = |name| Ok(format!("{name}|disable: [traefik]\n"));
        let cases = [&[main, added, other][..], &[main, other], &[other], &[("c", json)]];
        let names = ["c.d/1.yaml", "c", "c.d/zz-cluster.yaml", "c.d/zz-cluster.yaml"];
        for (files, name) in cases.into_iter().zip(names) {
            assert_eq!(set(files), written(name));
        }
        assert!(planned(&[("c.d/zzz.yaml", json)], "disable", &["traefik"]).is_err());
        assert!(planned(&[main], "flannel-backend", &["ipip"]).is_err());
    }
}
