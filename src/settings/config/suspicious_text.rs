//! Detects text in a value that the author probably did not notice or intend: typographic quotes,
//! invisible characters and unexpanded variables.

use super::syntax_hints::look_alike;

/// Returns whether the value contains an unexpanded placeholder, such as `${TOKEN}`, `{{ token }}`,
/// `$(cat token)`, `$TOKEN` or `<token>`.
pub fn is_unfilled(text: &str) -> bool {
    let holds = |open: &str, close: &str| {
        text.split_once(open).is_some_and(|(_, rest)| rest.contains(close))
    };
    let is_variable = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_uppercase())
            && name.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit() || b == b'_')
    };
    holds("${", "}")
        || holds("$(", ")")
        || holds("{{", "}}")
        || text.strip_prefix('$').is_some_and(is_variable)
        || (text.starts_with('<') && text.ends_with('>'))
}

/// Returns whether the value was probably meant to be replaced, by its author or by a tool such as
/// `cmd`, SOPS, Ansible Vault or 1Password. This is less certain than [`is_unfilled`].
pub(super) fn is_placeholder(text: &str) -> bool {
    const REFERENCES: [&str; 5] = ["ENC[", "$ANSIBLE_VAULT;", "op://", "ref+vault://", "$env:"];
    const WORDS: [&str; 4] = ["changeme", "replaceme", "redacted", "todo"];

    REFERENCES.iter().any(|start| text.starts_with(start))
        || WORDS.contains(&&*text.to_lowercase().replace(['-', '_'], ""))
        || text.split(['=', '/', ':', '@']).any(is_variable_reference)
}

/// Returns whether a part of a URL or of an argument is `$NAME`, `%NAME%` or `<name>`.
fn is_variable_reference(part: &str) -> bool {
    match part.strip_circumfix('%', '%') {
        Some(name) => is_unfilled(&format!("${name}")),
        None => is_unfilled(part),
    }
}

/// Returns the name of the first character that is invisible or looks like another one.
pub fn first_misleading_character(text: &str) -> Option<&'static str> {
    text.chars().find_map(look_alike).map(|(name, _)| name)
}

/// Returns the value without look-alike characters and stray surrounding punctuation, if that
/// changes it.
pub(super) fn cleaned(text: &str) -> Option<String> {
    let seen: String = text
        .chars()
        .filter_map(|c| match look_alike(c) {
            None => Some(c),
            Some(("a full-width colon", _)) => Some(':'),
            Some((name, _)) if name.ends_with("space") => Some(' '),
            Some(_) => None,
        })
        .collect();
    let around = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '`' | ',' | ';');
    let clean = seen.trim_matches(around);
    (!clean.is_empty() && clean != text).then(|| clean.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpanded_variables_are_detected() {
        for text in
            ["${K3S_TOKEN}", "a-${X}-b", "{{ token }}", "$(cat /token)", "$K3S_TOKEN", "<token>"]
        {
            assert!(is_unfilled(text), "{text}");
        }
        for text in ["", "a$b", "$", "$ecret-text", "a{b}", "{", "p@$$w0rd(1)", "1<2>3", "${"] {
            assert!(!is_unfilled(text), "{text}");
        }
    }

    #[test]
    fn stray_characters_around_a_value_are_removed() {
        for (text, clean) in [
            ("“10.44.0.0/16”", Some("10.44.0.0/16")),
            ("\"a\",", Some("a")),
            ("pi\u{200b}-1", Some("pi-1")),
            ("a\u{a0}b", Some("a b")),
            ("a", None),
            ("“”", None),
        ] {
            assert_eq!(cleaned(text).as_deref(), clean, "{text}");
        }
        assert_eq!(first_misleading_character("‘a’"), Some("a curly quote"));
        assert_eq!(first_misleading_character("pié"), None);
    }
}
