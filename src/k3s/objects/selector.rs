//! Parses a label selector in the syntax of `kubectl --selector`.

use std::collections::BTreeMap;
use std::str::FromStr;

use super::schema::NodeSelectorRequirement;

/// A label selector. The default selects every object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LabelSelector(Vec<NodeSelectorRequirement>);

impl LabelSelector {
    /// Returns whether the selector has no requirement.
    pub const fn selects_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether an object with these labels is selected.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|requirement| requirement.holds(labels.get(&requirement.key)))
    }
}

impl FromStr for LabelSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut is_in_list = false;
        let terms = text.split(|character| {
            is_in_list = character == '(' || (is_in_list && character != ')');
            character == ',' && !is_in_list
        });

        let mut requirements = Vec::new();
        for term in terms {
            requirements.push(requirement(term.trim()).ok_or_else(|| {
                format!(
                    "found {term:?}, expected KEY=VALUE, KEY!=VALUE, KEY in (A,B), \
                     KEY notin (A,B), KEY or !KEY"
                )
            })?);
        }
        Ok(Self(requirements))
    }
}

fn requirement(term: &str) -> Option<NodeSelectorRequirement> {
    let (key, operator, values) = if let Some((start, list)) = term.split_once('(') {
        let values = list.strip_suffix(')')?.split(',').collect();
        match start.trim_end().rsplit_once(' ')? {
            (key, "in") => (key, "In", values),
            (key, "notin") => (key, "NotIn", values),
            _ => return None,
        }
    } else if let Some((key, value)) = term.split_once("!=") {
        (key, "NotIn", vec![value])
    } else if let Some((key, value)) = term.split_once("==").or_else(|| term.split_once('=')) {
        (key, "In", vec![value])
    } else if let Some(key) = term.strip_prefix('!') {
        (key, "DoesNotExist", Vec::new())
    } else {
        (term, "Exists", Vec::new())
    };

    let key = key.trim().to_owned();
    let values: Vec<_> = values.iter().map(|value| value.trim().to_owned()).collect();
    if key.is_empty() || !key.splitn(2, '/').all(is_word) || !values.iter().all(|it| is_word(it)) {
        return None;
    }
    Some(NodeSelectorRequirement { key, operator: operator.to_owned(), values })
}

fn is_word(text: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_has_the_meaning_that_kubectl_gives_it() {
        let labels = [("app.kubernetes.io/name", "shop"), ("tier", "db")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        for (text, expected) in [
            ("app.kubernetes.io/name=shop", true),
            ("tier == db, !canary", true),
            ("tier=db,canary", false),
            ("tier!=db", false),
            ("canary!=true", true),
            ("tier in (web, db),app.kubernetes.io/name", true),
            ("tier notin (web,db)", false),
            ("tier=", false),
        ] {
            assert_eq!(text.parse::<LabelSelector>().unwrap().matches(&labels), expected, "{text}");
        }
    }

    #[test]
    fn malformed_selector_is_refused() {
        for text in ["", "a=b,", "=b", "a b", "a in (b", "a within (b)", "a=b=c", "a>1", "a=b c"] {
            assert!(text.parse::<LabelSelector>().is_err(), "{text}");
        }
    }
}
