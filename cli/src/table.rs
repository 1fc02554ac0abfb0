//! Plain-text tables, readable by both people and `awk`.
//!
//! Invariants:
//! - Ids, addresses and commands are never truncated or wrapped, so that they can be copied.
//! - In a pipe, every cell is a single word, except in free-text columns.

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};

/// Spaces between columns.
const COLUMN_GAP: u16 = 2;
/// Minimum width of a wrapped column. Narrower text is hard to read.
const TEXT_WIDTH_MIN: u16 = 20;
/// The placeholder for an empty cell.
const EMPTY_CELL: &str = "-";

/// A table's columns, identified by their headers.
#[derive(Clone, Copy)]
pub(super) struct TableColumns<'a> {
    /// All column headers, in order.
    pub(super) all: &'a [&'a str],
    /// Columns to hide on a narrow terminal, least important first.
    pub(super) optional: &'a [&'a str],
    /// Free-text columns, which may be word-wrapped.
    pub(super) wrapped: &'a [&'a str],
}

/// Renders a table to fit `width_max`. Without a limit, as in a pipe, each row is one line.
pub(super) fn render_table(
    columns: TableColumns<'_>,
    rows: &[Vec<String>],
    width_max: Option<u16>,
) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(columns.all.iter().map(|title| title.replace(' ', "-")));
    let filled = |cell: &String| {
        if cell.is_empty() {
            EMPTY_CELL.to_owned()
        } else {
            cell.clone()
        }
    };
    table.add_rows(
        rows.iter()
            .map(|row| row.iter().map(filled).collect::<Vec<_>>()),
    );
    table
        .column_iter_mut()
        .for_each(|column| _ = column.set_padding((0, COLUMN_GAP)));
    if let Some(width_max) = width_max {
        // Add one gap to the width, because the last column's padding is trimmed.
        table
            .set_content_arrangement(ContentArrangement::Dynamic)
            .set_width(width_max.saturating_add(COLUMN_GAP));
        fit_to_width(
            &mut table,
            columns,
            usize::from(width_max.saturating_add(COLUMN_GAP)),
        );
    }
    table.trim_fmt() + "\n"
}

fn fit_to_width(table: &mut Table, columns: TableColumns<'_>, width_max: usize) {
    let widths: Vec<u16> = table
        .column_max_content_widths()
        .iter()
        .map(|width| width.saturating_add(COLUMN_GAP))
        .collect();
    let width = |title: &str| {
        columns
            .all
            .iter()
            .position(|known| *known == title)
            .map_or(0, |at| widths[at].into())
    };
    let mut visible = columns.all.to_vec();
    for title in columns.optional {
        if visible.iter().map(|title| width(title)).sum::<usize>() > width_max {
            visible.retain(|known| known != title);
        }
    }
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_constraint(match columns.all[at] {
            title if !visible.contains(&title) => ColumnConstraint::Hidden,
            title if columns.wrapped.contains(&title) => {
                ColumnConstraint::LowerBoundary(Width::Fixed(widths[at].min(TEXT_WIDTH_MIN)))
            }
            _ => ColumnConstraint::ContentWidth,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_terminal_wraps_text_and_hides_optional_columns() {
        let columns = TableColumns {
            all: &["CHECK", "FOUND", "AGE", "NEXT STEP"],
            optional: &["AGE"],
            wrapped: &["FOUND"],
        };
        let row = ["节点", "none runs at /home/anna/swarm", "", "swarm start"]
            .map(str::to_owned)
            .to_vec();
        let piped = render_table(columns, std::slice::from_ref(&row), None);
        assert_eq!(
            piped.lines().nth(1),
            Some("节点   none runs at /home/anna/swarm  -    swarm start"),
            "{piped}"
        );
        let narrow = render_table(columns, &[row], Some(45));
        assert!(
            !narrow.contains("AGE") && narrow.contains("swarm start"),
            "{narrow}"
        );
        assert!(
            narrow.lines().count() > 2 && narrow.lines().all(|line| line.chars().count() <= 45),
            "{narrow}"
        );
    }
}
