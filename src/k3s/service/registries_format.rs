//! Checks the text of `registries.yaml` against the way in which K3s reads it.
//!
//! K3s uses YAML 1.1, reads one document, accepts repeated keys, and ignores unknown ones.
//! A message names a line and never quotes it, because even a key may be a part of a password.

use std::fmt;
use std::path::Path;

use serde::de::{self, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use k3s_server_settings::config::decode_text;

/// The number of problems in one description, which is a part of a board's report.
const NAMED_MAX: usize = 3;

/// The words other than `true` and `false` that YAML 1.1 reads as a boolean.
const BOOLEANS: [&str; 16] = [
    "y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "n", "N", "no", "No", "NO", "off", "Off",
    "OFF",
];

/// The reason why a file does not have its intended effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RegistriesProblem {
    /// Whether K3s cannot start with the file, or uses nothing of it.
    pub is_unusable: bool,
    pub why: String,
}

/// The value that K3s expects at one place in the file.
#[derive(Clone, Copy)]
enum Shape {
    Text,
    FileName,
    Boolean,
    TextList,
    /// A mapping with any keys, such as the names of registries.
    MapOf(&'static Shape),
    Fields(&'static [(&'static str, Shape)]),
}

const MIRROR: Shape =
    Shape::Fields(&[("endpoint", Shape::TextList), ("rewrite", Shape::MapOf(&Shape::Text))]);

const AUTH: Shape = Shape::Fields(&[
    ("username", Shape::Text),
    ("password", Shape::Text),
    ("auth", Shape::Text),
    ("identity_token", Shape::Text),
]);

const TLS: Shape = Shape::Fields(&[
    ("ca_file", Shape::FileName),
    ("cert_file", Shape::FileName),
    ("key_file", Shape::FileName),
    ("insecure_skip_verify", Shape::Boolean),
]);

const ACCESS: Shape = Shape::Fields(&[("auth", AUTH), ("tls", TLS)]);

const FILE: Shape =
    Shape::Fields(&[("mirrors", Shape::MapOf(&MIRROR)), ("configs", Shape::MapOf(&ACCESS))]);

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text | Self::FileName => f.write_str("a single value"),
            Self::Boolean => f.write_str("true or false, without quotes"),
            Self::TextList => f.write_str("a list"),
            Self::MapOf(_) => f.write_str("indented keys"),
            Self::Fields(fields) => {
                let names: Vec<_> = fields.iter().map(|(name, _)| format!("`{name}:`")).collect();
                f.write_str(&names.join(" or "))
            }
        }
    }
}

/// Returns the problem of a file with these bytes. `is_missing` looks for a file that it names.
pub fn problem(bytes: &[u8], is_missing: &dyn Fn(&Path) -> bool) -> Option<RegistriesProblem> {
    let unusable = |why| Some(RegistriesProblem { is_unusable: true, why });
    let text = match decode_text(bytes) {
        Ok(text) => text,
        Err(error) => return unusable(format!("line {} is not UTF-8 text", error.line)),
    };

    let mut documents = serde_yaml::Deserializer::from_str(&text);
    let top = match Node::deserialize(documents.next()?) {
        Ok(top) => top,
        Err(error) => {
            let line = error.location().map_or(1, |location| location.line());
            return unusable(format!("line {line} is invalid; check its indentation and quotes"));
        }
    };

    let mut check = FormatCheck {
        text: &text,
        is_missing,
        errors: Vec::new(),
        warnings: Vec::new(),
        has_known_key: false,
    };
    check.value(&top, FILE, 1);
    if let Some(Ok(Node::Map(_))) = documents.next().map(Node::deserialize) {
        check.warnings.push("K3s ignores the second document, which follows `---`".to_owned());
    }
    check.into_problem()
}

/// The state of a walk through one file.
struct FormatCheck<'a> {
    text: &'a str,
    is_missing: &'a dyn Fn(&Path) -> bool,
    errors: Vec<String>,
    warnings: Vec<String>,
    has_known_key: bool,
}

impl FormatCheck<'_> {
    /// Checks the value of the key in `line`.
    fn value(&mut self, node: &Node, shape: Shape, line: usize) {
        match (shape, node) {
            (Shape::FileName, Node::Text { text, .. }) => {
                if !text.is_empty() && (self.is_missing)(Path::new(text)) {
                    self.warnings.push(describe_missing(text, line));
                }
            }
            (_, Node::Null)
            | (Shape::Text | Shape::FileName, Node::Text { .. } | Node::Number | Node::Boolean)
            | (Shape::Boolean, Node::Boolean) => {}
            (Shape::Boolean, Node::Text { text, .. })
                if BOOLEANS.contains(&text.as_str()) && !self.is_quoted(node) => {}
            (Shape::TextList, Node::List(items)) => {
                for item in items {
                    self.value(item, Shape::Text, line);
                }
            }
            (Shape::MapOf(_) | Shape::Fields(_), Node::Map(entries)) => {
                for (key, value) in entries {
                    self.entry(key.text(), value, shape, self.line_of(key).unwrap_or(line));
                }
            }
            _ => self.errors.push(format!("line {line} has an invalid value (expected {shape})")),
        }
    }

    fn entry(&mut self, key: &str, value: &Node, mapping: Shape, line: usize) {
        // YAML's merge key adds the entries of one mapping, or of several.
        if key == "<<" {
            let merged =
                if let Node::List(all) = value { all } else { std::slice::from_ref(value) };
            for node in merged {
                self.value(node, mapping, line);
            }
            return;
        }

        if let Some(shape) = shape_of_key(mapping, key) {
            self.has_known_key = true;
            self.value(value, shape, line);
        } else if !self.defines_anchor(line) {
            self.warnings.push(format!("K3s ignores the key in line {line} (expected {mapping})"));
        }
    }

    /// Returns whether a line gives its value a name, so that other keys can use that value.
    fn defines_anchor(&self, line: usize) -> bool {
        self.text.lines().nth(line - 1).is_some_and(|text| text.contains(": &"))
    }

    fn text_before(&self, node: &Node) -> Option<&str> {
        let Node::Text { address: Some(address), .. } = node else { return None };
        self.text.get(..address.checked_sub(self.text.as_ptr().addr())?)
    }

    fn line_of(&self, node: &Node) -> Option<usize> {
        Some(self.text_before(node)?.matches('\n').count() + 1)
    }

    fn is_quoted(&self, node: &Node) -> bool {
        self.text_before(node).is_some_and(|before| before.ends_with(['"', '\'']))
    }

    fn into_problem(self) -> Option<RegistriesProblem> {
        let is_unusable = !self.errors.is_empty() || !self.has_known_key;
        let mut all = [self.errors, self.warnings].concat();
        if all.is_empty() {
            return None;
        }

        all.dedup();
        all.truncate(NAMED_MAX);
        Some(RegistriesProblem { is_unusable, why: all.join("; ") })
    }
}

/// Shows only a plain path, because an operator may have pasted a private key in its place.
fn describe_missing(name: &str, line: usize) -> String {
    const SHOWN_BYTES_MAX: usize = 200;

    let is_plain_path = name.starts_with('/')
        && name.len() <= SHOWN_BYTES_MAX
        && !name.contains(char::is_whitespace);
    if is_plain_path {
        format!("this board lacks {name}, which line {line} names")
    } else {
        format!("this board lacks the file that line {line} names")
    }
}

fn shape_of_key(mapping: Shape, key: &str) -> Option<Shape> {
    match mapping {
        Shape::MapOf(shape) => Some(*shape),
        Shape::Fields(fields) => {
            fields.iter().find(|(name, _)| *name == key).map(|(_, shape)| *shape)
        }
        Shape::Text | Shape::FileName | Shape::Boolean | Shape::TextList => None,
    }
}

/// A YAML value. Unlike the library's own type, it may have repeated keys.
enum Node {
    Null,
    Boolean,
    Number,
    Text {
        text: String,
        /// The address of the text within the input. The library reports no other position.
        address: Option<usize>,
    },
    List(Vec<Node>),
    Map(Vec<(Node, Node)>),
}

impl Node {
    fn text(&self) -> &str {
        if let Self::Text { text, .. } = self { text } else { "" }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E: de::Error>(self, _: bool) -> Result<Node, E> {
        Ok(Node::Boolean)
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_i128<E: de::Error>(self, _: i128) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_u128<E: de::Error>(self, _: u128) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_f64<E: de::Error>(self, _: f64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text { text: text.to_owned(), address: None })
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Node, E> {
        Ok(Node::Text { text: text.to_owned(), address: Some(text.as_ptr().addr()) })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element()? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = access.next_entry()? {
            entries.push(entry);
        }
        Ok(Node::Map(entries))
    }

    /// Skips a tag, as K3s does.
    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Node, A::Error> {
        let (IgnoredAny, value) = access.variant()?;
        value.newtype_variant()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem_of(text: &str) -> Option<RegistriesProblem> {
        problem(text.as_bytes(), &|path| path != Path::new("/ca.crt"))
    }

    #[test]
    fn valid_file_has_no_problem() {
        for valid in [
            "",
            "# none\n",
            "---\nmirrors:\nconfigs: {}\n---\n",
            "\u{feff}mirrors:\r\n  '*':\r\n",
            "mirrors:\n  a:\n    endpoint: [https://nas.lan]\n    rewrite: {'^a/(.*)': b/$1}\n",
            "mirrors:\n  a:\nmirrors:\n  b:\n",
            "configs:\n  a:\n    auth: {password: 123}\n    tls: {insecure_skip_verify: true}",
            "configs:\n  a:\n    tls: {insecure_skip_verify: yes, ca_file: /ca.crt, key_file: ''}",
            "login: &login\n  auth: {username: a}\nconfigs:\n  a: *login\n  b:\n    <<: *login\n",
        ] {
            assert_eq!(problem_of(valid), None, "{valid}");
        }
    }

    #[test]
    fn problem_names_its_line_without_quoting_it() {
        for (text, place, is_unusable) in [
            ("mirrors:\n  docker.io:\n    endpoint: https://secret\n", "line 3", true),
            ("mirrors:\n  docker.io:\n    - https://secret\n", "line 2", true),
            ("configs:\n\tsecret:\n", "line 2", true),
            ("mirror:\n  secret:\n", "line 1", true),
            ("\0\0\0\0", "line 1", true),
            ("configs:\n  a:\n    tls:\n      insecure_skip_verify: \"true\"\n", "line 4", true),
            ("configs:\n  a:\n    tls:\n      insecure_skip_verify: 'yes'\n", "line 4", true),
            ("mirrors:\n  configs:\n    secret:\n      auth:\n", "line 3", false),
            ("mirrors:\n  a:\n    endpoints: [secret]\n", "line 3", false),
            ("configs:\n  a:\n    auth: {password: a,secret}\n", "line 3", false),
            ("configs:\n  a:\n    tls:\n      ca_file: /other.crt\n", "/other.crt", false),
            ("mirrors:\n---\nconfigs:\n  secret:\n", "second document", false),
        ] {
            let found = problem_of(text).unwrap();
            assert!(found.why.contains(place) && !found.why.contains("secret"), "{found:?}");
            assert_eq!(found.is_unusable, is_unusable, "{text}");
        }
    }
}
