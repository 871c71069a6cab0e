//! Parses unit files, command lines and environment files by systemd's rules.
//!
//! `systemctl show` cannot replace this module, because it prints a command line without its quotes
//! and needs a running systemd. The rules are those of systemd.syntax(7), systemd.service(5) and
//! systemd.exec(5).

use std::iter::Peekable;
use std::str::Chars;

use k3s_server_settings::config::EnvVariables;

/// Returns the assignments in the `[Service]` section of a unit file, in order.
pub(crate) fn service_section(text: &str) -> Vec<(String, String)> {
    let mut is_service = false;
    let mut assignments = Vec::new();
    for line in joined_lines(text) {
        let line = line.trim();
        if line.starts_with('[') {
            is_service = line == "[Service]";
        } else if is_service && let Some((name, value)) = line.split_once('=') {
            assignments.push((name.trim().to_owned(), value.trim().to_owned()));
        }
    }
    assignments
}

/// Joins the lines that end in a backslash. A continuation skips comments, and ends at an empty
/// line.
fn joined_lines(text: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let all = text.split(['\n', '\r']);
    for line in all.filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        let backslashes = line.chars().rev().take_while(|c| *c == '\\').count();
        let mut joined = lines.pop().unwrap_or_default() + line;
        if backslashes % 2 == 1 {
            joined.pop();
            lines.push(joined + " ");
        } else {
            lines.extend([joined, String::new()]);
        }
    }
    lines
}

/// Splits at white space outside of quotes, and decodes escapes. Returns `None` if a quote is not
/// closed.
pub(crate) fn words(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match (c, quote) {
            (' ' | '\t' | '\n' | '\r', None) => words.extend(word.take()),
            ('\\', _) => unescape(&mut chars, word.get_or_insert_default()),
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                quote = Some(c);
            }
            (_, Some(open)) if c == open => quote = None,
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

/// Decodes the escape after a backslash. An escape that systemd does not know is kept as written.
fn unescape(chars: &mut Peekable<Chars<'_>>, word: &mut String) {
    let number = |skip: usize, digits: usize, radix: u32| {
        let text: String = chars.clone().skip(skip).take(digits).collect();
        let code = u32::from_str_radix(&text, radix).ok().filter(|_| text.len() == digits)?;
        Some((char::from_u32(code)?, skip + digits))
    };
    let first = chars.clone().next();
    let known = match first {
        Some(c @ ('\\' | '"' | '\'')) => Some((c, 1)),
        Some('s') => Some((' ', 1)),
        Some('t') => Some(('\t', 1)),
        Some('n') => Some(('\n', 1)),
        Some('r') => Some(('\r', 1)),
        Some('x') => number(1, 2, 16),
        Some('u') => number(1, 4, 16),
        Some('0'..='3') => number(0, 3, 8),
        Some(_) | None => None,
    };
    if let Some((c, length)) = known {
        word.push(c);
        chars.nth(length - 1);
    } else {
        word.push('\\');
        word.extend(chars.next());
    }
}

/// Expands the specifiers that units for K3s use. Other specifiers are kept as written.
pub(crate) fn with_specifiers(text: &str, unit: &str, host: &str) -> String {
    let mut filled = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '%' {
            filled.push(c);
            continue;
        }
        match chars.next() {
            Some('%') | None => filled.push('%'),
            Some('n') => filled.push_str(unit),
            Some('N' | 'p') => filled.push_str(unit.trim_end_matches(".service")),
            Some('H') => filled.push_str(host),
            Some('l') => filled.extend(host.split('.').next()),
            Some('h') => filled.push_str("/root"),
            Some('E') => filled.push_str("/etc"),
            Some('S') => filled.push_str("/var/lib"),
            Some(other) => filled.extend(['%', other]),
        }
    }
    filled
}

/// Expands variables. `$NAME` as a whole word becomes any number of words, and `${NAME}` becomes
/// part of one word.
pub(crate) fn with_variables(command: &[String], variables: &EnvVariables) -> Vec<String> {
    let mut expanded = Vec::new();
    for word in command {
        let Some(name) = word.strip_prefix('$').filter(|name| is_name(name)) else {
            expanded.push(with_braced_variables(word, variables));
            continue;
        };

        let value = variables.get(name).map_or("", String::as_str);
        match words(value) {
            Some(words) => expanded.extend(words),
            None => expanded.extend(value.split_whitespace().map(str::to_owned)),
        }
    }
    expanded
}

/// Expands each `${NAME}` in one word, and turns `$$` into `$`.
fn with_braced_variables(word: &str, variables: &EnvVariables) -> String {
    let mut expanded = String::new();
    let mut rest = word;

    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        if let Some((name, next)) = braced {
            expanded.push_str(variables.get(name).map_or("", String::as_str));
            rest = next;
        } else {
            expanded.push('$');
            rest = after.trim_prefix('$');
        }
    }

    expanded + rest
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Returns the variables of an environment file, in order. Like systemd, this skips `export
/// NAME=…`.
pub(crate) fn environment_file(text: &str) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    let mut chars = text.chars().peekable();
    let in_line = |c: &char| !matches!(c, '\n' | '\r');
    loop {
        while chars.next_if(char::is_ascii_whitespace).is_some() {}
        let Some(first) = chars.peek().copied() else { return variables };
        let is_comment = matches!(first, '#' | ';');
        let in_name = |c: &char| in_line(c) && (is_comment || *c != '=');
        let name: String = std::iter::from_fn(|| chars.next_if(in_name)).collect();
        if chars.next() == Some('=') {
            let value = environment_value(&mut chars);
            if is_name(name.trim_end()) {
                variables.push((name.trim_end().to_owned(), value));
            }
        }
    }
}

/// Parses one value. Quoted parts may span lines. After the first unquoted character, quotes are
/// ordinary characters.
fn environment_value(chars: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    let mut trimmed_length = 0;
    let mut is_bare = false;

    while let Some(c) = chars.next() {
        match c {
            '\n' | '\r' => break,
            ' ' | '\t' => {
                if is_bare {
                    value.push(c);
                }
                continue;
            }
            '\'' if !is_bare => value.extend(chars.by_ref().take_while(|c| *c != '\'')),
            '"' if !is_bare => value.push_str(&double_quoted(chars)),
            '\\' => {
                is_bare = true;
                value.extend(chars.next().filter(|c| !matches!(c, '\n' | '\r')));
            }
            _ => {
                is_bare = true;
                value.push(c);
            }
        }
        trimmed_length = value.len();
    }

    value.truncate(trimmed_length);
    value
}

/// Reads up to the closing double quote, and resolves a shell's escapes.
fn double_quoted(chars: &mut Peekable<Chars<'_>>) -> String {
    let mut text = String::new();
    while let Some(c) = chars.next() {
        match c {
            '"' => break,
            '\\' => match chars.next_if(|next| "\"\\`$\n".contains(*next)) {
                Some('\n') => {}
                Some(escaped) => text.push(escaped),
                None => text.push(c),
            },
            _ => text.push(c),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_joined_across_comments_and_end_at_an_empty_one() {
        let text = "\u{feff}[Unit]\nExecStart=no\n[Service]\r\nExecStart = k3s \\\r\n # --off \\\n\
                    \t'a' \\\n\nUser=root\r;Group=x\nEnvironment=A=\\\\\nType=notify";
        let found = service_section(text);
        let found: Vec<_> = found.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(
            found,
            [
                ("ExecStart", "k3s  \t'a'"),
                ("User", "root"),
                ("Environment", "A=\\\\"),
                ("Type", "notify")
            ]
        );
    }

    #[test]
    fn quotes_and_escapes_are_those_of_systemd() {
        for (text, expected) in [
            (r#"a  'b c' "d'e" ''"#, &["a", "b c", "d'e", ""][..]),
            (r#"--cron="0 */6 * * *"x"#, &["--cron=0 */6 * * *x"]),
            (r"'it'\''s' a\sb \x41\101\u00fc", &["it's", "a b", "AAü"]),
            (r"a\=b c\ d \x4", &[r"a\=b", r"c\ d", r"\x4"]),
        ] {
            assert_eq!(words(text).unwrap(), expected, "{text}");
        }
        assert_eq!(words("a 'b"), None);
    }

    #[test]
    fn variables_and_specifiers_are_filled_in() {
        let variables = EnvVariables::from([("ARGS".to_owned(), "--a 'b c'".to_owned())]);
        let command = words("$ARGS x${ARGS} $NONE ${NONE} a$ARGS $$ARGS").unwrap();
        assert_eq!(
            with_variables(&command, &variables),
            ["--a", "b c", "x--a 'b c'", "", "a$ARGS", "$ARGS"]
        );
        assert_eq!(
            with_specifiers("%N %n %l 5%% %q", "k3s.service", "a.b"),
            "k3s k3s.service a 5% %q"
        );
    }

    #[test]
    fn environment_files_are_read_as_systemd_does_and_not_as_a_shell() {
        let text = "# A=no\nA='it''s $x'\r\n B = two words # too  \nexport C=no\nnothing\n\
                    D=\"one\n\\\"two\\\" \\n\"\nE=a\\\nb\\ \nF=\nG=a'b'";
        let found = environment_file(text);
        let found: Vec<_> = found.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(
            found,
            [
                ("A", "its $x"),
                ("B", "two words # too"),
                ("D", "one\n\"two\" \\n"),
                ("E", "ab "),
                ("F", ""),
                ("G", "a'b'")
            ]
        );
    }
}
