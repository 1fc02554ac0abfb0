//! Accounting of a node's generic resources, such as GPUs and licences, across its leases.
//!
//! See also: workers report this in their work requests; `grants` avoids granting tasks that would
//! only wait; the daemon's `runner` assigns the devices.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{NodeRecord, RESOURCE_LABEL_PREFIX};

/// An amount of a generic resource. A task needs whole units, or a share of one unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "EncodedQuantity", into = "EncodedQuantity")]
pub struct ResourceQuantity {
    thousandths: u64,
}

/// Whole units are plain numbers.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum EncodedQuantity {
    Units(u64),
    Fraction { thousandths: u64 },
}

impl ResourceQuantity {
    /// The number of shares into which one unit can be divided.
    pub const SHARES_PER_UNIT: u64 = 1000;

    /// This many whole units.
    pub const fn units(count: u32) -> Self {
        Self {
            thousandths: count as u64 * Self::SHARES_PER_UNIT,
        }
    }

    /// A share of one unit, rounded down to thousandths. `None` unless it is from 0.001 to 0.999.
    pub fn share(fraction: f64) -> Option<Self> {
        // The small addend keeps a decimal fraction from being rounded down twice.
        let thousandths = (fraction * Self::SHARES_PER_UNIT as f64 + 1e-6) as u64;
        (1..Self::SHARES_PER_UNIT)
            .contains(&thousandths)
            .then_some(Self { thousandths })
    }

    /// The number of units that a task with this quantity has access to.
    pub fn unit_count(self) -> u32 {
        u32::try_from(self.thousandths.div_ceil(Self::SHARES_PER_UNIT)).unwrap_or(u32::MAX)
    }

    /// How many thousandths of each of its units a task with this quantity takes.
    pub fn shares_per_unit(self) -> u64 {
        self.thousandths.clamp(1, Self::SHARES_PER_UNIT)
    }

    /// How many tasks with this quantity fit on `units` idle units.
    pub fn tasks_on(self, units: u32) -> u32 {
        let per_unit = (Self::SHARES_PER_UNIT / self.shares_per_unit()) as u32;
        (units / self.unit_count().max(1)).saturating_mul(per_unit)
    }

    pub(crate) const fn is_whole(self) -> bool {
        self.thousandths.is_multiple_of(Self::SHARES_PER_UNIT)
    }
}

impl From<EncodedQuantity> for ResourceQuantity {
    fn from(encoded: EncodedQuantity) -> Self {
        let thousandths = match encoded {
            EncodedQuantity::Units(count) => count.saturating_mul(Self::SHARES_PER_UNIT),
            EncodedQuantity::Fraction { thousandths } => thousandths,
        };
        Self { thousandths }
    }
}

impl From<ResourceQuantity> for EncodedQuantity {
    fn from(quantity: ResourceQuantity) -> Self {
        let thousandths = quantity.thousandths;
        match quantity.is_whole() {
            true => Self::Units(thousandths / ResourceQuantity::SHARES_PER_UNIT),
            false => Self::Fraction { thousandths },
        }
    }
}

/// The units of each generic resource that leased tasks use or wait for on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenericResourcesInUse(BTreeMap<String, ResourceQuantity>);

impl GenericResourcesInUse {
    /// Whether no resource is in use.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds tasks, each of which needs the units in `per_task`.
    pub(crate) fn add(&mut self, per_task: &BTreeMap<String, ResourceQuantity>, tasks: u32) {
        for (name, units) in per_task.iter().filter(|_| tasks > 0) {
            let used = self.0.entry(name.clone()).or_default();
            let added = units.thousandths.saturating_mul(tasks.into());
            used.thousandths = used.thousandths.saturating_add(added);
        }
    }

    /// How many more tasks that need `per_task` the node can accept; `u32::MAX` if they need none
    /// of its resources.
    ///
    /// One task is accepted as soon as a single unit of each resource is free. That task waits on
    /// the node for the remaining units, so that tasks that need several GPUs are not starved by
    /// those that need one.
    pub(crate) fn capacity_for(
        &self,
        per_task: &BTreeMap<String, ResourceQuantity>,
        node: &NodeRecord,
    ) -> u32 {
        let capacity = |(name, wanted): (&String, &ResourceQuantity)| {
            let units = units_on(node, name)?;
            let used = self.0.get(name).map_or(0, |used| used.thousandths);
            let free = ResourceQuantity::units(units)
                .thousandths
                .saturating_sub(used);
            let fitting = u32::try_from(free / wanted.thousandths.max(1)).unwrap_or(u32::MAX);
            let may_wait = free >= wanted.shares_per_unit();
            Some(fitting.min(wanted.tasks_on(units)).max(may_wait.into()))
        };
        per_task
            .iter()
            .filter_map(capacity)
            .min()
            .unwrap_or(u32::MAX)
    }

    /// Removes the entries for resources that `node` does not offer, so that a peer cannot consume
    /// unbounded memory by reporting made-up resource names.
    pub(crate) fn retain_offered_by(&mut self, node: Option<&NodeRecord>) {
        self.0
            .retain(|name, _| node.is_some_and(|node| units_on(node, name).is_some()));
    }
}

fn units_on(node: &NodeRecord, name: &str) -> Option<u32> {
    node.labels
        .get(&format!("{RESOURCE_LABEL_PREFIX}{name}"))?
        .parse()
        .ok()
}
