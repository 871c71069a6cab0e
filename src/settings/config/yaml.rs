//! Parses one configuration file into keys and values with their positions. Never panics.
//!
//! This is the only configuration module that uses `serde_yaml`. That library does not report
//! positions, but it borrows each scalar's text from the input, and the slice's offset in the input
//! gives the position. The document is parsed twice: once to learn its structure, and once to
//! borrow each scalar's text as it was written.
//!
//! # Invariants
//!
//! - The file's size and nesting depth are limited before anything is built from it. So are the
//!   number of nodes and the total text size, with aliases expanded.
//! - Scalars keep the text that was typed, so `0644` stays `0644`. The key's kind determines its
//!   meaning.
//! - Keys are returned in file order, including repeated ones.
//! - Only the first document is used, as in K3s. The keys of a second one are returned separately,
//!   so that the operator can be warned about them.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use serde::de::{
    self, Deserialize, DeserializeSeed, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::origin::{TextPosition, ValueOrigin};
use super::problem::{Problem, Problems};
use super::syntax_hints::{self, ParserError};
use super::text;

/// The maximum file size. K3s configurations are a few KiB.
pub const FILE_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of nodes in a document, with aliases expanded.
const NODES_MAX: usize = 20_000;

/// The maximum total size of a document's scalars, with aliases expanded. No file reaches it
/// without aliases, because an escape expands two bytes to at most three.
const TEXT_BYTES_MAX: usize = 2 * FILE_BYTES_MAX;

/// The maximum bracket nesting passed to the parser, whose run time grows with depth times length.
const FLOW_DEPTH_MAX: usize = 256;

/// A scalar as it was typed.
#[derive(Clone, PartialEq, Eq)]
pub struct Scalar {
    /// The text, without quotes.
    pub text: String,
    /// Whether the scalar was quoted or written as a block.
    pub quoted: bool,
    /// The position at which the scalar begins.
    pub position: TextPosition,
}

impl fmt::Debug for Scalar {
    /// Omits the text, which may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scalar({})", self.position)
    }
}

/// The value of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum YamlValue {
    /// One scalar, which is empty if the entry has no value.
    One(Scalar),
    /// A list of scalars.
    List(Vec<Scalar>),
    /// The keys of a nested mapping, which no configuration key accepts.
    Mapping(Vec<Scalar>),
    /// Any other structure that no key accepts, with a description for the error message.
    Unusable(&'static str),
}

/// One `key: value` of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlEntry {
    /// The key, without a trailing `+`.
    pub name: String,
    /// Whether the key had a trailing `+`, which appends to a list.
    pub append: bool,
    /// The position at which the key begins.
    pub position: TextPosition,
    pub value: YamlValue,
}

/// The entries of a parsed file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct YamlDocument {
    /// The entries of the first document.
    pub entries: Vec<YamlEntry>,
    /// The entries of a second document after a `---` line, which are ignored.
    pub behind: Vec<YamlEntry>,
}

/// Parses a file. The name is used only in messages.
pub fn parse(name: &str, bytes: &[u8]) -> Result<YamlDocument, Problems> {
    let file: Arc<str> = Arc::from(name);
    let at =
        |line, column| ValueOrigin::File(TextPosition { file: Arc::clone(&file), line, column });
    if FILE_BYTES_MAX < bytes.len() {
        return Err(Problem::error(at(1, 1), "the file is too large")
            .found(format!("{} bytes", bytes.len()))
            .expected(format!("at most {FILE_BYTES_MAX}"))
            .fix(
                "check that this path is the configuration file, and move any other content \
                 elsewhere",
            )
            .into());
    }
    let text = text::decode(bytes).map_err(|wrong| {
        Problem::error(at(wrong.line, wrong.column), "the file is not readable as text")
            .found(wrong.found)
            .expected("UTF-8")
            .fix(wrong.fix)
    })?;
    let document = Document::new(&file, &text)?;
    let entries = document.entries(0)?;
    // K3s never reads a second document, so an error in it must not prevent a start.
    let behind = document.entries(1).unwrap_or_default();
    Ok(YamlDocument { entries, behind })
}

struct Document<'a> {
    file: &'a Arc<str>,
    text: &'a str,
    /// The offset of each line, so that a scalar's position is found without scanning the whole
    /// text.
    line_starts: Vec<usize>,
    /// The text size counted during the second pass.
    bytes: ByteCount,
}

/// The total size of the scalars that one pass has seen.
#[derive(Default)]
struct ByteCount(Cell<usize>);

impl ByteCount {
    fn add<E: de::Error>(&self, text: &str) -> Result<(), E> {
        self.0.set(self.0.get() + text.len());
        if TEXT_BYTES_MAX < self.0.get() {
            return Err(E::custom(format!(
                "more than {TEXT_BYTES_MAX} bytes with aliases expanded"
            )));
        }
        Ok(())
    }
}

impl<'a> Document<'a> {
    /// Creates a document, after the checks that must pass before the parser sees the text.
    fn new(file: &'a Arc<str>, text: &'a str) -> Result<Self, Problems> {
        let line_starts =
            std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        let document = Self { file, text, line_starts, bytes: ByteCount::default() };
        if let Some(offset) = too_deep(text) {
            return Err(Problem::error(document.origin(offset), "brackets are nested too deeply")
                .expected("a mapping of keys to values or lists")
                .fix("write one `key: value` on each line")
                .into());
        }
        Ok(document)
    }

    /// Returns the entries of the YAML document at `index`, or none if the file has fewer
    /// documents.
    fn entries(&self, index: usize) -> Result<Vec<YamlEntry>, Problems> {
        let Some(form) =
            self.read(index, FormSeed { nodes: &mut 0, bytes: &ByteCount::default() })?
        else {
            return Ok(Vec::new());
        };
        let pairs = match form {
            Form::Scalar(ScalarForm::Null) => return Ok(Vec::new()),
            Form::Map(pairs) => pairs,
            Form::Scalar(_) | Form::List(_) | Form::Tagged => {
                return Err(self.no_mapping(&form).into());
            }
        };
        let texts = self.read(index, TextsSeed { document: self, pairs: &pairs })?;
        Ok(texts.unwrap_or_default())
    }

    fn read<'t, S: DeserializeSeed<'t>>(
        &'t self,
        index: usize,
        seed: S,
    ) -> Result<Option<S::Value>, Problems> {
        let document = serde_yaml::Deserializer::from_str(self.text).nth(index);
        let read = document.map(|document| seed.deserialize(document)).transpose();
        read.map_err(|error| self.problem(&error).into())
    }

    fn no_mapping(&self, form: &Form) -> Problem {
        let offset = self.first_content();
        let place = self.position(offset);
        let typed = self.text.lines().nth(place.line - 1).unwrap_or_default();
        if let Some(hint) = syntax_hints::on_line(place.line, typed) {
            return self.hint(hint);
        }
        Problem::error(self.origin(offset), "the file is not a mapping")
            .found(form.name())
            .expected("lines of `key: value`")
            .fix("write a key, a colon, a space and the value, each key in the first column")
    }

    /// Translates a parser error into a problem that the file's author can act on.
    fn problem(&self, error: &serde_yaml::Error) -> Problem {
        let at = error.location().map(|place| (place.line(), place.column()));
        self.hint(syntax_hints::explain(self.text, &ParserError::new(&error.to_string(), at)))
    }

    fn hint(&self, hint: syntax_hints::SyntaxHint) -> Problem {
        let file = Arc::clone(self.file);
        let position = TextPosition { file, line: hint.line, column: hint.column };
        Problem::error(ValueOrigin::File(position), format!("invalid YAML: {}", hint.what))
            .fix(hint.fix)
    }

    /// Returns the byte offset of the first text that is neither blank nor a comment.
    fn first_content(&self) -> usize {
        let mut offset = 0;
        for line in self.text.split_inclusive('\n') {
            let trimmed = line.trim();
            if !(trimmed.is_empty() || trimmed.starts_with('#') || trimmed == "---") {
                return offset + (line.len() - line.trim_start().len());
            }
            offset += line.len();
        }
        0
    }

    fn origin(&self, offset: usize) -> ValueOrigin {
        ValueOrigin::File(self.position(offset))
    }

    fn position(&self, offset: usize) -> TextPosition {
        let line = self.line_starts.partition_point(|start| *start <= offset).max(1);
        let before = self.text.get(self.line_starts[line - 1]..offset).unwrap_or_default();
        TextPosition { file: Arc::clone(self.file), line, column: before.chars().count() + 1 }
    }

    /// Returns the offset in the input of a slice that was borrowed from it.
    fn offset_of(&self, part: &str) -> Option<usize> {
        let offset = (part.as_ptr() as usize).checked_sub(self.text.as_ptr() as usize)?;
        (offset + part.len() <= self.text.len()).then_some(offset)
    }

    /// Creates a scalar with its position. A scalar that the parser had to rewrite (escapes,
    /// blocks) gets the position of its key.
    fn scalar(&self, text: &Text<'_>, otherwise: &TextPosition) -> Scalar {
        let offset = match text {
            Text::Borrowed(part) => self.offset_of(part),
            Text::Owned(_) => None,
        };
        let Some(offset) = offset else {
            return Scalar {
                text: text.get().to_owned(),
                quoted: true,
                position: otherwise.clone(),
            };
        };
        let quote =
            offset.checked_sub(1).filter(|at| matches!(self.text.as_bytes()[*at], b'"' | b'\''));
        Scalar {
            text: text.get().to_owned(),
            quoted: quote.is_some(),
            position: self.position(quote.unwrap_or(offset)),
        }
    }
}

/// Returns the offset at which bracket nesting exceeds the limit. Brackets inside quotes count too.
fn too_deep(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if FLOW_DEPTH_MAX < depth {
            return Some(offset);
        }
    }
    None
}

/// The structure of a node, as learned in the first pass.
enum Form {
    Scalar(ScalarForm),
    List(Vec<Form>),
    Map(Vec<(Form, Form)>),
    Tagged,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScalarForm {
    Null,
    Text,
}

impl Form {
    const fn name(&self) -> &'static str {
        match self {
            Self::Scalar(_) => "a single value",
            Self::List(_) => "a list",
            Self::Map(_) => "a mapping",
            Self::Tagged => "a tagged value",
        }
    }
}

/// The deserializer of the first pass, which records the structure.
struct FormSeed<'n> {
    nodes: &'n mut usize,
    /// A size limit that only fails early. It undercounts, because this pass does not see the text
    /// of numbers.
    bytes: &'n ByteCount,
}

impl<'de> DeserializeSeed<'de> for FormSeed<'_> {
    type Value = Form;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Form, D::Error> {
        *self.nodes += 1;
        if NODES_MAX < *self.nodes {
            return Err(de::Error::custom(format!(
                "more than {NODES_MAX} values, aliases followed"
            )));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FormSeed<'_> {
    type Value = Form;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("keys with values or lists")
    }

    fn visit_unit<E>(self) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Null))
    }

    fn visit_none<E>(self) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Null))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_i64<E>(self, _: i64) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_i128<E>(self, _: i128) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_u64<E>(self, _: u64) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_u128<E>(self, _: u128) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_f64<E>(self, _: f64) -> Result<Form, E> {
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Form, E> {
        self.bytes.add(text)?;
        Ok(Form::Scalar(ScalarForm::Text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Form, A::Error> {
        let mut items = Vec::new();
        while let Some(item) =
            access.next_element_seed(FormSeed { nodes: self.nodes, bytes: self.bytes })?
        {
            items.push(item);
        }
        Ok(Form::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Form, A::Error> {
        let mut pairs = Vec::new();
        while let Some(key) =
            access.next_key_seed(FormSeed { nodes: self.nodes, bytes: self.bytes })?
        {
            let value =
                access.next_value_seed(FormSeed { nodes: self.nodes, bytes: self.bytes })?;
            pairs.push((key, value));
        }
        Ok(Form::Map(pairs))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Form, A::Error> {
        let (IgnoredAny, content) = access.variant()?;
        content.newtype_variant::<IgnoredAny>()?;
        Ok(Form::Tagged)
    }
}

/// The text of a scalar, borrowed from the input where the parser did not have to rewrite it.
enum Text<'de> {
    Borrowed(&'de str),
    Owned(String),
}

impl Text<'_> {
    fn get(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Owned(text) => text,
        }
    }
}

/// Reads one scalar, and counts it before it is copied.
#[derive(Clone, Copy)]
struct TextSeed<'a>(&'a ByteCount);

impl<'de> DeserializeSeed<'de> for TextSeed<'_> {
    type Value = Text<'de>;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Text<'de>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for TextSeed<'_> {
    type Value = Text<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text")
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Text<'de>, E> {
        self.0.add(text).map(|()| Text::Borrowed(text))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Text<'de>, E> {
        self.0.add(text).map(|()| Text::Owned(text.to_owned()))
    }
}

/// The deserializer of the second pass, for a mapping whose structure is known.
struct TextsSeed<'a> {
    document: &'a Document<'a>,
    pairs: &'a [(Form, Form)],
}

impl<'de> DeserializeSeed<'de> for TextsSeed<'_> {
    type Value = Vec<YamlEntry>;

    fn deserialize<D: de::Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<Vec<YamlEntry>, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for TextsSeed<'_> {
    type Value = Vec<YamlEntry>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("keys with values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Vec<YamlEntry>, A::Error> {
        let start = self.document.position(0);
        let mut entries = Vec::with_capacity(self.pairs.len());
        for (key, value) in self.pairs {
            if !matches!(key, Form::Scalar(_)) {
                return Err(de::Error::custom("a key is not a single word"));
            }
            let Some(name) = access.next_key_seed(TextSeed(&self.document.bytes))? else {
                break;
            };
            let name = self.document.scalar(&name, &start);
            let value = access.next_value_seed(ValueSeed {
                document: self.document,
                form: value,
                key: &name.position,
            })?;
            let (bare, append) = match name.text.strip_suffix('+') {
                Some(bare) => (bare.to_owned(), true),
                None => (name.text, false),
            };
            entries.push(YamlEntry { name: bare, append, position: name.position, value });
        }
        while access.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(entries)
    }
}

/// The deserializer of the second pass, for the value of one key.
struct ValueSeed<'a> {
    document: &'a Document<'a>,
    form: &'a Form,
    key: &'a TextPosition,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = YamlValue;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<YamlValue, D::Error> {
        let seed = TextSeed(&self.document.bytes);
        match self.form {
            Form::Scalar(_) => {
                let text = seed.deserialize(deserializer)?;
                Ok(YamlValue::One(self.document.scalar(&text, self.key)))
            }
            Form::List(items) if items.iter().all(|item| matches!(item, Form::Scalar(_))) => {
                let texts = deserializer.deserialize_seq(TextsVisitor(seed))?;
                Ok(YamlValue::List(
                    texts.iter().map(|text| self.document.scalar(text, self.key)).collect(),
                ))
            }
            Form::List(_) => {
                IgnoredAny::deserialize(deserializer)?;
                Ok(YamlValue::Unusable("a nested list or mapping inside a list"))
            }
            Form::Map(pairs) if pairs.iter().all(|(key, _)| matches!(key, Form::Scalar(_))) => {
                let keys = deserializer.deserialize_map(TextsVisitor(seed))?;
                let scalar = |key| self.document.scalar(key, self.key);
                Ok(YamlValue::Mapping(keys.iter().map(scalar).collect()))
            }
            Form::Map(_) => {
                IgnoredAny::deserialize(deserializer)?;
                Ok(YamlValue::Unusable("the braces of a template that was not expanded"))
            }
            Form::Tagged => {
                IgnoredAny::deserialize(deserializer)?;
                Ok(YamlValue::Unusable(self.form.name()))
            }
        }
    }
}

/// Collects the items of a list, or the keys of a mapping without its values.
struct TextsVisitor<'a>(TextSeed<'a>);

impl<'de> Visitor<'de> for TextsVisitor<'_> {
    type Value = Vec<Text<'de>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list, or keys with values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Vec<Text<'de>>, A::Error> {
        std::iter::from_fn(|| access.next_element_seed(self.0).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Vec<Text<'de>>, A::Error> {
        let mut keys = Vec::new();
        while let Some(key) = access.next_key_seed(self.0)? {
            access.next_value::<IgnoredAny>()?;
            keys.push(key);
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_ok(text: &str) -> Vec<YamlEntry> {
        parse("f", text.as_bytes()).unwrap().entries
    }

    fn place(position: &TextPosition) -> (usize, usize) {
        (position.line, position.column)
    }

    fn one(entry: &YamlEntry) -> (&str, bool, (usize, usize)) {
        let YamlValue::One(scalar) = &entry.value else { panic!("{entry:?}") };
        (&scalar.text, scalar.quoted, place(&scalar.position))
    }

    #[test]
    fn every_key_and_value_has_its_position() {
        let entries = parse_ok(
            "# c\na: 0644\n\"b\":   'x y'\n  \n\u{e9}: [p, \"q\"]\nl+:\n- 1e10\n-   two # z\n",
        );

        assert_eq!(place(&entries[0].position), (2, 1));
        assert_eq!(one(&entries[0]), ("0644", false, (2, 4)));
        assert_eq!(place(&entries[1].position), (3, 1));
        assert_eq!(one(&entries[1]), ("x y", true, (3, 8)));
        let YamlValue::List(items) = &entries[2].value else { panic!() };
        assert_eq!(place(&items[0].position), (5, 5));
        assert_eq!((place(&items[1].position), items[1].quoted), ((5, 8), true));
        assert_eq!((entries[3].name.as_str(), entries[3].append), ("l", true));
        let YamlValue::List(items) = &entries[3].value else { panic!() };
        assert_eq!((items[0].text.as_str(), place(&items[0].position)), ("1e10", (7, 3)));
        assert_eq!((items[1].text.as_str(), place(&items[1].position)), ("two", (8, 5)));
    }

    #[test]
    fn rewritten_scalars_take_the_place_of_their_key() {
        let entries = parse_ok("a: 1\nb: |\n  x\n  y\nc: \"p\\tq\"\n");

        assert_eq!(one(&entries[1]), ("x\ny\n", true, (2, 1)));
        assert_eq!(one(&entries[2]), ("p\tq", true, (5, 1)));
    }

    #[test]
    fn byte_order_mark_and_windows_line_ends_change_nothing() {
        let unix = parse("f", b"a: 1\nb:\n  - x\n").unwrap();
        let windows = "\u{feff}a: 1\r\nb:\r\n  - x\r\n";
        let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

        assert_eq!(unix, parse("f", windows.as_bytes()).unwrap());
        assert_eq!(unix, parse("f", &wide).unwrap());
    }

    #[test]
    fn empty_files_hold_nothing() {
        for text in ["", "\n", "# only\n", "---\n", "---\n# x\n", "null\n", "~"] {
            assert_eq!(parse_ok(text), [], "{text:?}");
        }
    }

    #[test]
    fn repeated_keys_all_come_out_in_order() {
        let entries = parse_ok("a: 1\nb: 2\na: 3\n");

        assert_eq!(entries.iter().map(|e| e.name.as_str()).collect::<Vec<_>>(), ["a", "b", "a"]);
    }

    #[test]
    fn null_is_an_empty_scalar() {
        let entries = parse_ok("a:\nb: ~\nc: ''\n");

        assert_eq!((one(&entries[0]).0, one(&entries[0]).1), ("", false));
        assert_eq!((one(&entries[1]).0, one(&entries[1]).1), ("~", false));
        assert_eq!((one(&entries[2]).0, one(&entries[2]).1), ("", true));
    }

    #[test]
    fn broken_files_are_refused_with_line_and_column() {
        let text = |bytes: &[u8]| parse("f", bytes).unwrap_err().to_string();

        for (wrong, line, fix) in [
            ("a: 1\n\tb: 2\n", 2, "indent with spaces"),
            ("a: 1\n b: 2\n", 2, "begin every key in the first column"),
            ("a:1\nb: 2\n", 1, "write `a: VALUE`, with a space after the colon"),
        ] {
            let message = text(wrong.as_bytes());
            assert!(
                message.starts_with(&format!("f:{line}:")) && message.contains(fix),
                "{message}"
            );
        }
        assert!(text(b"- a\n- b\n").starts_with("f:1:1: the file is not a mapping: found a list"));
        assert!(
            text(b"\n# x\n  word\n")
                .starts_with("f:3:3: the file is not a mapping: found a single value")
        );
        assert!(text(b"a: 1\nb: \xff\n").starts_with(
            "f:2:4: the file is not readable as text: found bytes that are not valid"
        ));
        assert!(text(b"a: *x\n").starts_with("f:1:4: "));
        assert!(text(&vec![b'#'; FILE_BYTES_MAX + 1]).contains("too large"));
    }

    #[test]
    fn nested_values_are_named_not_flattened() {
        let entries = parse_ok("b: [[1]]\nc: !odd 1\nd: !odd [1]\ne: {{ x }}\na: {x: 1, y: [2]}\n");

        for entry in &entries[..4] {
            assert!(matches!(entry.value, YamlValue::Unusable(_)), "{entry:?}");
        }
        let YamlValue::Mapping(keys) = &entries[4].value else { panic!("{:?}", entries[4]) };
        let keys: Vec<_> =
            keys.iter().map(|key| (key.text.as_str(), place(&key.position))).collect();
        assert_eq!(keys, [("x", (5, 5)), ("y", (5, 11))]);
    }

    #[test]
    fn second_document_is_returned_separately() {
        let read = |text: &str| {
            let YamlDocument { entries, behind } = parse("f", text.as_bytes()).unwrap();
            let names = |entries: Vec<YamlEntry>| {
                entries.into_iter().map(|entry| entry.name).collect::<String>()
            };
            (names(entries), names(behind))
        };

        assert_eq!(read("---\na: 1\n---\nb: 2\n"), ("a".into(), "b".into()));
        assert_eq!(read("a: 1\n---\n"), ("a".into(), String::new()));
        assert_eq!(read("a: 1\n---\n\tb: [\n"), ("a".into(), String::new()));
    }

    #[test]
    fn bombs_are_refused_quickly() {
        let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for i in 1..12 {
            let items = vec![format!("*a{}", i - 1); 10].join(", ");
            laughs.push_str(&format!("a{i}: &a{i} [{items}]\n"));
        }
        for bomb in [
            laughs,
            "[".repeat(FILE_BYTES_MAX),
            format!("a: {}", "[".repeat(200)),
            format!("a: {}", "- ".repeat(100_000)),
            format!("a: {}{}", "[".repeat(200), "]".repeat(200)),
            "a: &a [*a]\n".to_owned(),
            "? ".repeat(10_000),
            "x: ,\n".repeat(10_000),
        ] {
            assert!(parse("f", bomb.as_bytes()).is_err(), "{:.40}", bomb);
        }
    }

    #[test]
    fn aliases_are_limited_by_the_bytes_that_they_stand_for() {
        let long = "7".repeat(60_000);
        for value in [format!("x{long}"), format!("\"\\t{long}\""), format!("0.{long}")] {
            for (open, alias, close) in [
                ("b: [", "*a,", "]"),
                ("b: {", "*a : 1,", "}"),
                ("", "b: *a\n", ""),
                ("", "*a : 1\n", ""),
            ] {
                let file = |times| format!("a: &a {value}\n{open}{}{close}", alias.repeat(times));
                assert!(parse("f", file(3).as_bytes()).is_ok(), "{value:.5} {alias}");
                let message = parse("f", file(20).as_bytes()).unwrap_err().to_string();
                assert!(
                    message.contains("write the values out instead of using aliases"),
                    "{value:.5} {alias}: {message:.300}"
                );
            }
        }
    }
}
