//! Generates the reference page of all keys and the JSON schema for editors from the table of keys.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use expect_test::expect_file;
use k3s_server::config::keys::{self, KEYS};
use k3s_server::config::{ConfigKey, KeyRole, KeyScope, ValueKind};
use serde_json::{Map, Value, json};

const PAGE_HEAD: &str = "\
<!-- Generated from src/settings/config/keys.rs by `UPDATE_EXPECT=1 cargo test --test it key_reference`. -->
# All keys

This page lists the keys of the configuration file. [Change a setting](../cluster.md#change-a-setting) explains how to
apply one.

| Scope | Meaning |
|---|---|
| all boards, all servers | The key belongs in the cluster's file, and `config apply` gives it to each board that uses it. |
| one board | The key describes one board. Edit that board's `/etc/k3s/config.yaml`. |
| membership | The key determines how a board finds its cluster or its datastore. `config apply` leaves it alone. |
| critical | A server with another value cannot join. |
| servers only | A worker ignores the key in its own file. |

A rollout does the restarts, and pods keep running. If a change needs more, `config apply` and `flags set` say so before
they begin. A board that still needs its reboot has the condition `reboot-needed`, also after an edit by hand.

## Check the file in an editor

An editor with the YAML language server, such as VS Code with the extension \"YAML\", can complete keys and mark misspelled
ones. Copy `config.schema.json` beside your file, and add this line to the file:

```yaml
# yaml-language-server: $schema=config.schema.json
```

The schema is in the source's top directory, and in `/usr/share/k3s-server` on every board. It checks names, types and
choices. `k3s-server config apply --dry-run` checks the rest.
";

const TABLE_HEAD: &str =
    "| Key | Meaning | Default | Scope | A change needs |\n|---|---|---|---|---|";

/// The booleans of YAML 1.1 and of Go that an editor, which reads YAML 1.2, takes for text.
const BOOLEAN_WORDS: &str =
    "^([tTfFyYnN01]|[tT]rue|TRUE|[fF]alse|FALSE|[yY]es|YES|[nN]o|NO|[oO]n|ON|[oO]ff|OFF)$";

/// Prints one line for each YAML text in its arguments, with the best description of its errors.
const VALIDATOR: &str = "
import json, sys, jsonschema, yaml
schema = json.load(open(sys.argv[1]))
jsonschema.Draft7Validator.check_schema(schema)
for text in sys.argv[2:]:
    errors = jsonschema.Draft7Validator(schema).iter_errors(yaml.safe_load(text))
    print('; '.join(error.message for error in errors))
";

fn project(path: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn keys_of_a_file() -> impl Iterator<Item = &'static ConfigKey> {
    KEYS.iter().filter(|key| key.name != "config")
}

fn scope(key: &ConfigKey) -> String {
    let mut scope = key.scope.name().to_owned();
    if key.critical {
        scope += ", critical";
    } else if !key.worker && key.scope == KeyScope::Shared {
        scope = "all servers".to_owned();
    } else if !key.worker {
        scope += ", servers only";
    }
    scope
}

fn row(key: &ConfigKey) -> String {
    let mut meaning = format!("{}.", key.help);
    if let ValueKind::OneOf(words) = key.kind {
        meaning += &format!(" Values: `{}`.", words.join("`, `"));
    }
    if key.is_list() {
        meaning += " Takes a list.";
    }

    let default = if key.default_note.is_empty() && !key.default.is_empty() {
        format!("`{}`", key.default)
    } else {
        key.default_note.to_owned()
    };
    format!("| `{}` | {meaning} | {default} | {} | {} |\n", key.name, scope(key), key.needs)
}

fn page() -> String {
    let mut page = PAGE_HEAD.to_owned();
    let mut section = None;

    for key in keys_of_a_file() {
        if section != Some(key.group) {
            section = Some(key.group);
            page += &format!("\n## {}\n\n{TABLE_HEAD}\n", key.group.heading());
        }
        page += &row(key);
    }

    page
}

/// Returns the schema of one value. As in K3s, a number or a boolean may be in quotes.
fn value_schema(key: &ConfigKey) -> Value {
    if key.kind == ValueKind::Bool {
        return json!({ "type": ["boolean", "string", "integer"], "pattern": BOOLEAN_WORDS, "minimum": 0, "maximum": 1 });
    }
    if let ValueKind::Int(min, max) = key.kind {
        return json!({ "type": ["integer", "string", "null"], "pattern": "^[0-9]*$", "minimum": min, "maximum": max });
    }
    if let ValueKind::OneOf(words) = key.kind {
        if !key.is_list() {
            return json!({ "enum": words });
        }
        return json!({ "type": ["string", "null"], "pattern": format!("^(({})[, ]*)*$", words.join("|")) });
    }
    json!({ "type": ["string", "number", "boolean", "null"] })
}

fn key_schema(key: &ConfigKey) -> Value {
    let mut schema = value_schema(key);
    if key.is_list() {
        schema["items"] = schema.clone();
        schema["type"].as_array_mut().unwrap().push(json!("array"));
    }

    schema["description"] =
        json!(format!("{}. Scope: {}. A change needs {}.", key.help, scope(key), key.needs));
    if let KeyRole::Renamed(new) = key.role {
        schema["deprecationMessage"] = json!(format!("Write {new}."));
    }
    schema
}

fn schema() -> Value {
    let mut properties = Map::new();
    for key in keys_of_a_file() {
        let reference = json!({ "$ref": format!("#/properties/{}", key.name) });
        if let Some(letter) = key.short {
            properties.insert(letter.to_string(), reference.clone());
        }
        if key.is_list() {
            properties.insert(format!("{}+", key.name), reference);
        }
        properties.insert(key.name.to_owned(), key_schema(key));
    }

    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "The configuration file of k3s-server",
        "type": ["object", "null"],
        "properties": properties,
        "patternProperties": { "^x-": { "description": "A place for YAML anchors." } },
        "additionalProperties": false,
    })
}

/// Returns the validator's errors for each file. The text is empty for a valid one.
fn validate(files: &[String]) -> Vec<String> {
    // Debian's modules belong to Debian's interpreter, which may not be the first in PATH.
    let output = Command::new("/usr/bin/python3")
        .args(["-c", VALIDATOR])
        .arg(project("config.schema.json"))
        .args(files)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let errors: Vec<_> =
        String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    assert_eq!(errors.len(), files.len());
    errors
}

fn sets_a_key(line: &str) -> bool {
    line.split_once(':').is_some_and(|(name, _)| keys::find(name.trim_end_matches('+')).is_some())
}

/// Returns the YAML blocks of the manual that begin with one of our keys.
fn examples_in_the_manual() -> Vec<String> {
    let mut pages = vec![project("README.md")];
    for directory in ["docs", "docs/reference"] {
        pages.extend(fs::read_dir(project(directory)).unwrap().map(|it| it.unwrap().path()));
    }

    let mut examples = Vec::new();
    for text in pages.iter().filter_map(|page| fs::read_to_string(page).ok()) {
        let blocks = text.split("```").filter_map(|block| block.strip_prefix("yaml\n"));
        examples.extend(blocks.filter(|block| sets_a_key(block.trim_start())).map(str::to_owned));
    }
    examples
}

#[test]
fn reference_page_follows_the_table() {
    expect_file![project("docs/reference/keys.md")].assert_eq(&page());
}

#[test]
fn schema_follows_the_table() {
    expect_file![project("config.schema.json")].assert_eq(&format!("{:#}\n", schema()));
}

#[test]
#[ignore = "needs python3-jsonschema: make test-system"]
fn validator_accepts_our_examples() {
    let mut files = examples_in_the_manual();
    assert!(files.len() > 3, "{files:?}");
    files.push("kubelet-arg+: v=2\ndebug: 'true'\nhttps-listen-port: '443'\nx-a: [b]".to_owned());

    for template in ["config.example.yaml", "image/boot/k3s-server.yaml.head"] {
        let text = fs::read_to_string(project(template)).unwrap();
        let lines = text.lines().filter_map(|line| line.strip_prefix('#'));
        files.push(lines.filter(|line| sets_a_key(line)).collect::<Vec<_>>().join("\n"));
        files.push(text);
    }

    for (file, errors) in files.iter().zip(validate(&files)) {
        assert_eq!(errors, "", "{file}");
    }
}

#[test]
#[ignore = "needs python3-jsonschema: make test-system"]
fn validator_flags_a_misspelled_key_and_a_wrong_value() {
    let cases = [
        ("status-pgae: true", "status-pgae"),
        ("status-page: ture", "ture"),
        ("flannel-backend: wireguard", "wireguard"),
        ("https-listen-port: 70000", "70000"),
        ("kubelet-arg+: [{max-pods: 200}]", "max-pods"),
    ];

    let errors = validate(&cases.map(|(file, _)| file.to_owned()));

    for ((file, culprit), errors) in cases.iter().zip(errors) {
        assert!(errors.contains(culprit), "{file}: {errors}");
    }
}
