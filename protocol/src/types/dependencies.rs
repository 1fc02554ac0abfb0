//! Per-task dependencies: which tasks of an upstream stage each downstream task waits for.
//!
//! Invariants:
//! - A task waits until every matching upstream task has succeeded (or finished, if that suffices)
//!   and its outcome is replicated.
//! - The set of tasks known to be finished only grows. A node that is missing some polls every two
//!   seconds.
//!
//! See also: `jobs` handles dependencies on whole stages; `arbiter` grants the tasks.

use std::collections::BTreeMap;

use crate::types::TaskIndexSet;
use crate::{JobSpec, StageSpec, TaskArray, TaskIndexRange};

/// Maps each task of a stage to the upstream tasks that it waits for.
#[derive(Debug)]
pub struct TaskDependency {
    /// Index of the upstream stage.
    pub stage: u16,
    /// Whether the upstream tasks only have to finish, rather than succeed.
    pub allows_failure: bool,
    mapping: UpstreamTaskMapping,
}

#[derive(Debug)]
enum UpstreamTaskMapping {
    /// Task `i` waits for task `i + by`.
    Shift { by: i64, count: u32 },
    /// Task `i` waits for the upstream tasks that have the same values on the named matrix axes.
    Values {
        downstream: TaskArray,
        names: Vec<String>,
        upstream: UpstreamTaskLookup,
    },
}

/// Looks up the upstream tasks that have given axis values.
#[derive(Debug)]
enum UpstreamTaskLookup {
    /// The upstream stage is a full matrix. Holds the size of each axis and, for each axis name
    /// that the dependency matches on, that axis's index and a map from its values to their
    /// positions.
    Product(Vec<u32>, Vec<(usize, BTreeMap<String, u32>)>),
    /// A matrix with explicitly listed combinations: task indexes keyed by axis values.
    Listed(BTreeMap<Vec<String>, Vec<u32>>),
}

impl TaskDependency {
    /// The per-task dependencies of a stage. [`JobSpec::check`] has already rejected unknown axis
    /// names.
    pub fn for_stage(spec: &JobSpec, stage: &StageSpec) -> Vec<Self> {
        let edge = |need: &crate::PerTaskDependencySpec| {
            let upstream = spec.stages.get(usize::from(need.stage))?;
            let allows_failure = stage.options.needs_finished.contains(&need.stage);
            Some(Self {
                stage: need.stage,
                allows_failure,
                mapping: UpstreamTaskMapping::between(stage, upstream, &need.names)?,
            })
        };
        stage
            .options
            .needs_per_task
            .iter()
            .filter_map(edge)
            .collect()
    }

    /// Whether tasks of the two stages can be matched by `names`.
    pub(crate) fn is_possible(
        downstream: &StageSpec,
        upstream: &StageSpec,
        names: &[String],
    ) -> bool {
        UpstreamTaskMapping::between(downstream, upstream, names).is_some()
    }

    /// The upstream tasks that `task` waits for, in ascending order.
    pub fn upstream_tasks(&self, task: u32) -> Vec<TaskIndexRange> {
        self.ranges(task).collect()
    }

    /// The index of the first upstream task that `task` still waits for, given the upstream tasks
    /// `known` to have finished.
    pub(crate) fn first_missing(&self, task: u32, known: &TaskIndexSet) -> Option<u32> {
        self.ranges(task)
            .find_map(|range| known.gaps(range).first().map(|gap| gap.first))
    }

    fn ranges(&self, task: u32) -> Box<dyn Iterator<Item = TaskIndexRange> + '_> {
        match &self.mapping {
            UpstreamTaskMapping::Shift { by, count } => {
                let first = u32::try_from(i64::from(task) + by)
                    .ok()
                    .filter(|first| first < count);
                Box::new(first.map(TaskIndexRange::one).into_iter())
            }
            UpstreamTaskMapping::Values {
                downstream,
                names,
                upstream,
            } => {
                let downstream = downstream.values(task);
                let value = |name: &String| {
                    downstream
                        .iter()
                        .find(|(known, _)| known == name)
                        .map(|(_, value)| (*value).into())
                };
                let values: Option<Vec<String>> = names.iter().map(value).collect();
                values.map_or_else(
                    || Box::new(core::iter::empty()) as _,
                    |values| upstream.tasks_with_values(&values),
                )
            }
        }
    }
}

impl UpstreamTaskMapping {
    fn between(downstream: &StageSpec, upstream: &StageSpec, names: &[String]) -> Option<Self> {
        let count = upstream.count;
        match names {
            [] => None,
            [name] if name == "index" => Some(Self::Shift { by: 0, count }),
            [name] if name == "item" => match (&downstream.elements, &upstream.elements) {
                (
                    TaskArray::Numbers { start: downstream },
                    TaskArray::Numbers { start: upstream },
                ) => Some(Self::Shift {
                    by: downstream.checked_sub(*upstream)?,
                    count,
                }),
                (TaskArray::List(downstream), TaskArray::List(upstream))
                | (TaskArray::Json(downstream), TaskArray::Json(upstream))
                    if downstream == upstream =>
                {
                    Some(Self::Shift { by: 0, count })
                }
                _ => None,
            },
            names => {
                let shared = |name: &String| downstream.elements.names().contains(&&**name);
                let upstream = UpstreamTaskLookup::new(&upstream.elements, names)
                    .filter(|_| names.iter().all(shared))?;
                Some(Self::Values {
                    downstream: downstream.elements.clone(),
                    names: names.to_vec(),
                    upstream,
                })
            }
        }
    }
}

impl UpstreamTaskLookup {
    fn new(elements: &TaskArray, names: &[String]) -> Option<Self> {
        let known = elements.names();
        let at: Vec<usize> = names
            .iter()
            .map(|name| known.iter().position(|known| known == name))
            .collect::<Option<_>>()?;
        match elements {
            TaskArray::Matrix(axes) => {
                let positions =
                    |at: usize| (at, axes[at].values.iter().cloned().zip(0..).collect());
                let sizes = axes.iter().map(|axis| axis.values.len() as u32).collect();
                Some(Self::Product(
                    sizes,
                    at.into_iter().map(positions).collect(),
                ))
            }
            TaskArray::Combinations { rows, .. } => {
                let mut listed = BTreeMap::<_, Vec<u32>>::new();
                for (index, row) in (0..).zip(rows) {
                    let values = at
                        .iter()
                        .map(|at| row.get(*at).cloned().unwrap_or_default())
                        .collect();
                    listed.entry(values).or_default().push(index);
                }
                Some(Self::Listed(listed))
            }
            _ => None,
        }
    }

    fn tasks_with_values(
        &self,
        values: &Vec<String>,
    ) -> Box<dyn Iterator<Item = TaskIndexRange> + '_> {
        match self {
            Self::Product(sizes, axes) => {
                let mut fixed = vec![None; sizes.len()];
                for ((axis, positions), value) in axes.iter().zip(values) {
                    let Some(position) = positions.get(value) else {
                        return Box::new(core::iter::empty());
                    };
                    fixed[*axis] = Some(*position);
                }
                Box::new(combinations(sizes, fixed))
            }
            Self::Listed(listed) => Box::new(
                listed
                    .get(values)
                    .into_iter()
                    .flatten()
                    .map(|index| TaskIndexRange::one(*index)),
            ),
        }
    }
}

/// The task index ranges of a matrix with axis `sizes`, restricted to the tasks that have position
/// `fixed[i]` on each axis `i` where that is `Some`. Axes after the last fixed one vary within each
/// range.
fn combinations(
    sizes: &[u32],
    fixed: Vec<Option<u32>>,
) -> impl Iterator<Item = TaskIndexRange> + '_ {
    let outer = fixed
        .iter()
        .rposition(Option::is_some)
        .map_or(0, |at| at + 1);
    let count: u32 = sizes[outer..].iter().product();
    let first: Vec<u32> = fixed[..outer]
        .iter()
        .map(|value| value.unwrap_or(0))
        .collect();
    let next = move |before: &Vec<u32>| {
        // The last axis varies fastest.
        let next = (0..outer)
            .rev()
            .find(|at| fixed[*at].is_none() && before[*at] + 1 < sizes[*at])?;
        let mut positions = before.clone();
        positions[next] += 1;
        (next + 1..outer)
            .filter(|at| fixed[*at].is_none())
            .for_each(|at| positions[at] = 0);
        Some(positions)
    };
    let index = move |positions: Vec<u32>| {
        positions
            .iter()
            .zip(sizes)
            .fold(0, |index, (at, size)| index * size + at)
    };
    core::iter::successors(Some(first), next).map(move |positions| TaskIndexRange {
        first: index(positions) * count,
        count,
    })
}

impl TaskArray {
    /// The axis names; empty unless the array is a matrix.
    pub fn names(&self) -> Vec<&str> {
        match self {
            Self::Matrix(axes) => axes.iter().map(|axis| axis.name.as_str()).collect(),
            Self::Combinations { names, .. } => names.iter().map(String::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// The (axis name, value) pairs of the matrix task at `index`. A value is an empty string if
    /// the job spec, which may come from a faulty peer, does not define it.
    pub fn values(&self, index: u32) -> Vec<(&str, &str)> {
        match self {
            Self::Combinations { names, rows } => {
                let row = rows.get(index as usize).map_or(&[][..], Vec::as_slice);
                let values = row.iter().map(String::as_str).chain(std::iter::repeat(""));
                names.iter().map(String::as_str).zip(values).collect()
            }
            Self::Matrix(axes) => {
                let mut rest = index as usize;
                let mut values = Vec::with_capacity(axes.len());
                for axis in axes.iter().rev() {
                    // A peer's spec may contain an empty axis; yield an empty value instead of
                    // panicking.
                    let at = rest.checked_rem(axis.values.len()).unwrap_or(0);
                    rest = rest.checked_div(axis.values.len()).unwrap_or(0);
                    values.push((
                        axis.name.as_str(),
                        axis.values.get(at).map_or("", String::as_str),
                    ));
                }
                values.reverse();
                values
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Hash, ParameterMatrixAxis};

    fn axis(name: &str, count: u32) -> ParameterMatrixAxis {
        ParameterMatrixAxis {
            name: name.into(),
            values: (0..count).map(|value| value.to_string()).collect(),
        }
    }

    fn stage(elements: TaskArray, count: u32) -> StageSpec {
        StageSpec {
            elements,
            count,
            ..StageSpec::plain("stage", Hash::of(b"wasm"))
        }
    }

    fn needed(downstream: &StageSpec, upstream: &StageSpec, names: &[&str], task: u32) -> Vec<u32> {
        let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
        let mapping = UpstreamTaskMapping::between(downstream, upstream, &names).unwrap();
        let ranges = TaskDependency {
            stage: 0,
            allows_failure: false,
            mapping,
        }
        .upstream_tasks(task);
        ranges.iter().flat_map(TaskIndexRange::indexes).collect()
    }

    #[test]
    fn task_depends_on_same_index_or_item() {
        let downstream = stage(TaskArray::Numbers { start: 10 }, 5);
        let upstream = stage(TaskArray::Numbers { start: 8 }, 20);
        assert_eq!(needed(&downstream, &upstream, &["index"], 3), [3]);
        assert_eq!(needed(&downstream, &upstream, &["item"], 3), [5]);
    }

    #[test]
    fn task_depends_on_all_tasks_with_matching_axis_values() {
        let upstream = stage(TaskArray::Matrix(vec![axis("x", 3), axis("y", 4)]), 12);
        let downstream = stage(TaskArray::Matrix(vec![axis("y", 4)]), 4);
        assert_eq!(needed(&downstream, &upstream, &["y"], 1), [1, 5, 9]);
        let downstream = stage(TaskArray::Matrix(vec![axis("x", 3)]), 3);
        assert_eq!(needed(&downstream, &upstream, &["x"], 2), [8, 9, 10, 11]);
        let downstream = stage(TaskArray::Matrix(vec![axis("y", 4), axis("x", 3)]), 12);
        assert_eq!(needed(&downstream, &upstream, &["x", "y"], 1), [4]);
    }

    #[test]
    fn explicit_combinations_are_matched_by_value() {
        let rows = ["00", "10", "11", "20", "21", "71"];
        let rows = rows
            .map(|row| row.chars().map(String::from).collect())
            .to_vec();
        let upstream = stage(
            TaskArray::Combinations {
                names: vec!["x".into(), "y".into()],
                rows,
            },
            6,
        );
        let downstream = stage(TaskArray::Matrix(vec![axis("y", 3)]), 3);
        assert_eq!(needed(&downstream, &upstream, &["y"], 0), [0, 1, 3]);
        assert_eq!(needed(&downstream, &upstream, &["y"], 1), [2, 4, 5]);
        assert_eq!(needed(&downstream, &upstream, &["y"], 2), []);
        assert_eq!(needed(&upstream, &upstream, &["x"], 5), [5]);
    }

    #[test]
    fn per_task_dependency_requires_a_shared_name() {
        let numbers = stage(TaskArray::Numbers { start: 0 }, 4);
        let matrix = stage(TaskArray::Matrix(vec![axis("x", 4)]), 4);
        let possible = |downstream, upstream, name: &str| {
            TaskDependency::is_possible(downstream, upstream, &[name.to_owned()])
        };
        assert!(!possible(&numbers, &matrix, "x") && !possible(&matrix, &numbers, "x"));
        assert!(!possible(&matrix, &matrix, "y") && !possible(&matrix, &numbers, "item"));
        assert!(possible(&matrix, &numbers, "index") && possible(&matrix, &matrix, "x"));
    }
}
