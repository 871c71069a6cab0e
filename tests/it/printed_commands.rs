//! Checks in the source that every printed `k3s-server` command can be typed, and that conditions
//! name their boards.

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;

/// The sources of conditions, which are read on other boards and in notifications.
const CONDITION_SOURCES: [&str; 2] = ["src/appliance/conditions", "src/volumes/rules/report"];

const UNNAMED_PLACES: [&str; 4] = ["this server", "this board", "this node", " here"];

/// A string literal, with its escaped line breaks removed.
struct Message {
    file: PathBuf,
    text: String,
}

fn messages_below(directory: &Path) -> Vec<Message> {
    let mut messages = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_name().unwrap().to_str().unwrap();
        if name.contains("test") && name != "test_pod" {
            continue;
        }

        if file.is_dir() {
            messages.extend(messages_below(&file));
        } else if file.extension().is_some_and(|extension| extension == "rs") {
            let literals = string_literals(&fs::read_to_string(&file).unwrap());
            messages.extend(literals.into_iter().map(|text| Message { file: file.clone(), text }));
        }
    }
    messages
}

fn string_literals(source: &str) -> Vec<String> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut code = String::new();
    for line in product.lines().map(str::trim_start).filter(|line| !line.starts_with("//")) {
        code.push_str(line.strip_suffix('\\').unwrap_or(line));
    }

    let code = code.replace("\\\\", "").replace("'\"'", "").replace("\\\"", "'");
    code.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns the `k3s-server` commands in backticks, each as its words.
fn commands_in(text: &str) -> Vec<Vec<&str>> {
    let spans = text.split('`').skip(1).step_by(2);
    let commands = spans.flat_map(|span| span.split(['|', '>', '<', ';', '&']));

    let mut found = Vec::new();
    for command in commands {
        let command = command.trim().rsplit(" -- ").next().unwrap().trim_start_matches("sudo ");
        if command.starts_with("k3s-server ") {
            found.push(command.split_whitespace().collect());
        }
    }
    found
}

/// Returns the parser's objection to a command. It cannot judge the words that are filled in.
fn objection(words: &[&str]) -> Option<String> {
    let error = k3s_server::cli::parser(None).try_get_matches_from(words).err()?;
    let has_variable = words.iter().any(|word| word.contains('{'));
    let has_placeholder = words.iter().any(|word| word.contains(char::is_uppercase));

    let is_about_value =
        matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation);
    let is_about_variable = has_variable && error.to_string().lines().next()?.contains('{');
    let is_excused = is_about_variable || (has_placeholder && is_about_value);
    if is_excused || error.kind() == ErrorKind::DisplayHelp {
        return None;
    }
    Some(error.kind().to_string())
}

#[test]
fn every_printed_command_is_accepted_by_the_parser() {
    let mut checked = 0;
    let mut errors = Vec::new();
    for Message { file, text } in messages_below(Path::new("src")) {
        for words in commands_in(&text) {
            checked += 1;
            if let Some(objection) = objection(&words) {
                errors.push(format!("{}: `{}`: {objection}", file.display(), words.join(" ")));
            }
        }
    }

    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
    assert!(checked > 200, "only {checked} commands were found");
}

#[test]
fn wrong_flag_or_missing_argument_is_noticed() {
    for text in ["run `k3s-server status --al`", "`sudo k3s-server member remove` helps"] {
        assert!(objection(&commands_in(text)[0]).is_some(), "{text}");
    }
}

#[test]
fn condition_names_its_board() {
    let mut errors = Vec::new();
    for Message { file, text } in
        CONDITION_SOURCES.iter().flat_map(|it| messages_below(it.as_ref()))
    {
        if UNNAMED_PLACES.iter().any(|place| text.to_lowercase().contains(place)) {
            errors.push(format!("{}: {text}", file.display()));
        }
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}
