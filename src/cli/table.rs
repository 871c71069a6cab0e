//! Draws tables in etcdctl's style, no wider than a terminal.
//!
//! The first column identifies the row and is meant to be copied, so it is never narrowed. The
//! widest of the other columns is narrowed until the table fits, and its cells wrap.

use std::io::{self, Write};

use k3s_server_base::wrap::{COLUMNS, fold};

/// The minimum width of a narrowed column, even if the table then does not fit.
const NARROWEST: usize = 4;

/// The length up to which a word is never split, even if the table then does not fit.
const WORD_MAX: usize = 14;

/// Draws a table with a header row.
pub(crate) fn draw<const N: usize>(
    head: [&str; N],
    rows: &[[String; N]],
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut widths = [0; N];
    let mut narrowest = [NARROWEST; N];
    for column in 0..N {
        for cell in rows.iter().map(|row| &*row[column]).chain([head[column]]) {
            widths[column] = widths[column].max(cell.chars().count());
            narrowest[column] = narrowest[column].max(longest_word(cell));
        }
    }

    let widths = fit(widths, narrowest);
    let rule: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    writeln!(out, "{rule}+")?;
    line(head, widths, out)?;
    writeln!(out, "{rule}+")?;
    for row in rows {
        line(row.each_ref().map(String::as_str), widths, out)?;
    }
    writeln!(out, "{rule}+")
}

/// Returns the length of a cell's longest word. Text with digits, such as an address, is no word.
fn longest_word(cell: &str) -> usize {
    let words = cell.split_whitespace().filter(|word| !word.contains(char::is_numeric));
    words.map(|word| word.chars().count()).filter(|length| *length <= WORD_MAX).max().unwrap_or(0)
}

/// Narrows the widest columns until the table fits the terminal, or all are at their `narrowest`.
fn fit<const N: usize>(mut widths: [usize; N], narrowest: [usize; N]) -> [usize; N] {
    let available_width = COLUMNS - (3 * N + 1);
    while widths.iter().sum::<usize>() > available_width {
        let reducible = (1..N).filter(|&column| widths[column] > narrowest[column]);
        let Some(widest) = reducible.max_by_key(|&column| widths[column]) else { break };
        widths[widest] -= 1;
    }
    widths
}

/// Draws one row, on as many lines as its longest cell needs.
fn line<const N: usize>(
    cells: [&str; N],
    widths: [usize; N],
    out: &mut dyn Write,
) -> io::Result<()> {
    let cells: [Vec<String>; N] =
        std::array::from_fn(|column| pieces(cells[column], widths[column]));
    for number in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
        for (cell, width) in cells.iter().zip(widths) {
            write!(out, "| {:width$} ", cell.get(number).map_or("", String::as_str))?;
        }
        writeln!(out, "|")?;
    }
    Ok(())
}

/// Wraps a cell into lines. A word that is wider than the column is split, preferably after
/// punctuation.
fn pieces(cell: &str, width: usize) -> Vec<String> {
    let mut pieces = Vec::new();
    for piece in fold(cell, width) {
        let mut rest = piece.as_str();
        while let Some((end, _)) = rest.char_indices().nth(width) {
            let mark = rest[..end].rfind(['/', ',', ':', '.', '-']);
            let (now, later) = rest.split_at(mark.map_or(end, |mark| mark + 1));
            pieces.push(now.to_owned());
            rest = later;
        }
        pieces.push(rest.to_owned());
    }
    pieces
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn drawn<const N: usize>(head: [&str; N], rows: &[[&str; N]]) -> String {
        let rows: Vec<_> = rows.iter().map(|row| row.map(str::to_owned)).collect();
        let mut out = Vec::new();
        draw(head, &rows, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        expect![[r#"
            +------+------+
            | ID   | B    |
            +------+------+
            | pi-1 | é    |
            |      | long |
            +------+------+
        "#]]
        .assert_eq(&drawn(["ID", "B"], &[["pi-1", "é"], ["", "long"]]));
    }

    #[test]
    fn words_stay_whole_beside_a_long_first_column() {
        let claim = "x".repeat(64);
        let table =
            drawn(["CLAIM", "COPY ON", "AGE"], &[[&claim, "pi-1 (unreachable)", "12 minutes"]]);
        assert!(table.contains("| (unreachable) | minutes |"), "{table}");
    }

    #[test]
    fn wide_cells_wrap_except_in_the_first_column() {
        let id = "8e9e05c52164694d";
        let long = "https://[fd00:42:1234:5678:9abc:def0:1234:5678]:2380, https://10.0.0.1:2380";
        let table = drawn(["ID", "ADDRESS", "SAID"], &[[id, long, "a few words, and then some"]]);
        expect![[r#"
            +------------------+------------------------------+----------------------------+
            | ID               | ADDRESS                      | SAID                       |
            +------------------+------------------------------+----------------------------+
            | 8e9e05c52164694d | https://[fd00:42:1234:5678:  | a few words, and then some |
            |                  | 9abc:def0:1234:5678]:2380,   |                            |
            |                  | https://10.0.0.1:2380        |                            |
            +------------------+------------------------------+----------------------------+
        "#]]
        .assert_eq(&table);
        assert!(table.lines().all(|line| line.chars().count() <= COLUMNS), "{table}");
    }
}
