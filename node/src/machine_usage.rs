//! Measures how busy this machine is, counting all of its programs.

use std::time::Duration;

use procfs_core::{
    CpuTime, ExplicitSystemInfo, FromRead as _, FromReadSI as _, KernelStats, Meminfo,
};
use swarm_api::view::MachineUsage;
use tokio::time::sleep;

use crate::blocking::blocking;

/// The time over which the use of the CPUs is averaged.
pub(crate) const SAMPLE_DURATION: Duration = Duration::from_millis(500);
/// Only ratios of CPU times are used, so these values do not matter.
const SYSTEM_INFO: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 100,
    page_size: 4096,
    is_little_endian: true,
};

/// The clock ticks of all CPUs since the machine has started.
#[derive(Clone, Copy)]
struct CpuTicks {
    busy: u64,
    idle: u64,
}

/// Takes [`SAMPLE_DURATION`]. Returns `None` on a system without `/proc`.
pub(crate) async fn measure_machine_usage() -> Option<MachineUsage> {
    let before = blocking(CpuTicks::read).await?;
    sleep(SAMPLE_DURATION).await;
    blocking(move || {
        let memory = Meminfo::from_file("/proc/meminfo").ok()?;
        Some(MachineUsage {
            cpu_percent: CpuTicks::read()?.busy_percent_since(before),
            memory_used_bytes: memory.mem_total.saturating_sub(memory.mem_available?),
            memory_total_bytes: memory.mem_total,
        })
    })
    .await
}

impl CpuTicks {
    fn read() -> Option<Self> {
        let statistics = KernelStats::from_file("/proc/stat", &SYSTEM_INFO).ok()?;
        let CpuTime {
            user,
            nice,
            system,
            idle,
            iowait,
            irq,
            softirq,
            ..
        } = statistics.total;
        Some(Self {
            busy: user + nice + system + irq.unwrap_or(0) + softirq.unwrap_or(0),
            idle: idle + iowait.unwrap_or(0),
        })
    }

    fn busy_percent_since(self, earlier: Self) -> u8 {
        // The kernel's count of time spent waiting for I/O can decrease.
        let busy = self.busy.saturating_sub(earlier.busy);
        let idle = self.idle.saturating_sub(earlier.idle);
        (100 * busy).checked_div(busy + idle).unwrap_or(0) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_the_busy_share_of_the_ticks_between_two_samples() {
        let ticks = |busy, idle| CpuTicks { busy, idle };
        assert_eq!(ticks(130, 910).busy_percent_since(ticks(100, 900)), 75);
        assert_eq!(ticks(130, 890).busy_percent_since(ticks(100, 900)), 100);
        assert_eq!(ticks(100, 900).busy_percent_since(ticks(100, 900)), 0);
    }
}
