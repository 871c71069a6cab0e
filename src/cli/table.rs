//! Draws tables in etcdctl's style, no wider than a terminal.
//!
//! The first column identifies the row and is meant to be copied, so it is never narrowed. The
//! widest of the other columns is narrowed until the table fits, and its cells wrap.

use std::io::{self, Write};

use k3s_server_base::wrap::{COLUMNS, fold};

/// The minimum width of a narrowed column, even if the table then does not fit.
const NARROWEST: usize = 4;

/// Draws a table with a header row.
pub(crate) fn draw<const N: usize>(
    head: [&str; N],
    rows: &[[String; N]],
    out: &mut dyn Write,
) -> io::Result<()> {
    let widths = fit(std::array::from_fn(|column| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([head[column].chars().count()]).max().unwrap_or(0)
    }));
    let rule: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    writeln!(out, "{rule}+")?;
    line(head, widths, out)?;
    writeln!(out, "{rule}+")?;
    for row in rows {
        line(row.each_ref().map(String::as_str), widths, out)?;
    }
    writeln!(out, "{rule}+")
}

/// Narrows the widest columns until the table fits the terminal.
fn fit<const N: usize>(mut widths: [usize; N]) -> [usize; N] {
    let available_width = COLUMNS - (3 * N + 1);
    while available_width < widths.iter().sum() {
        let Some(widest) = widths.iter_mut().skip(1).max().filter(|width| NARROWEST < **width)
        else {
            break;
        };
        *widest -= 1;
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
