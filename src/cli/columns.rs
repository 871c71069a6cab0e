//! Aligns rows in columns without borders, as `kubectl get` and `docker ps` do.
//!
//! No cell is wrapped. A name in the first column that would make the table wider than a terminal
//! gets a line of its own, as in the output of `df`.

use k3s_server_base::wrap::COLUMNS;

/// The spaces between two columns.
const GAP: usize = 2;

/// Returns the table with its header row. Each line ends with a line break.
pub(super) fn aligned<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    let mut all = vec![head];
    all.extend(rows.iter().map(|row| row.each_ref().map(String::as_str)));
    let widths = widths(&all);

    let mut text = String::new();
    for mut row in all {
        if row[0].chars().count() > widths[0] {
            text += &format!("{}\n", std::mem::take(&mut row[0]));
        }

        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            line += &format!("{cell:0$}", width + GAP);
        }
        text += &format!("{}\n", line.trim_end());
    }
    text
}

/// Returns the width of each column. `rows` begins with the header row.
fn widths<const N: usize>(rows: &[[&str; N]]) -> [usize; N] {
    let lengths = |column: usize| rows.iter().map(move |row| row[column].chars().count());
    let mut widths: [usize; N] = std::array::from_fn(|column| lengths(column).max().unwrap_or(0));

    let others: usize = widths[1..].iter().map(|width| GAP + width).sum();
    let available = COLUMNS.saturating_sub(others).max(rows[0][0].len());
    widths[0] = lengths(0).filter(|length| *length <= available).max().unwrap_or(0);
    widths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_does_not_fit_gets_a_line_of_its_own() {
        let long = "x".repeat(75);
        let rows = [["é-1", "one"], [&long, "two words"]].map(|row| row.map(str::to_owned));

        let table = aligned(["NAME", "NOTE"], &rows);

        assert_eq!(table, format!("NAME  NOTE\né-1   one\n{long}\n      two words\n"));
    }
}
