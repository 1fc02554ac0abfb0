//! Generic resources: devices and licences that tasks reserve, such as GPUs or a scanner.
//!
//! Invariants:
//! - The shares of one unit that tasks hold add up to at most the whole unit.
//! - A task that needs several units acquires all of them together, or waits.
//!
//! See also: `swarm_protocol` matches such tasks to nodes by label; the sandbox mounts the devices.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::{
    EnvName, EnvValue, InvalidArgOrEnvTextError, RESOURCE_LABEL_PREFIX, ResourceQuantity,
};
use tokio::sync::Notify;

/// The resource name for GPUs in job files.
const GPU_RESOURCE: &str = "gpu";
/// The directory in which NVIDIA's driver describes its GPUs.
const NVIDIA_INFO_DIR: &str = "proc/driver/nvidia/gpus";
/// Device files that programs need in addition to the GPU's own.
const NVIDIA_SHARED_DEVICES: [&str; 3] =
    ["dev/nvidiactl", "dev/nvidia-uvm", "dev/nvidia-uvm-tools"];
/// The setuid program through which CUDA creates its device files on first use.
const NVIDIA_MODPROBE: &str = "usr/bin/nvidia-modprobe";
/// The minor number of `nvidiactl`.
const NVIDIA_CONTROL_MINOR: &str = "255";
/// The directory in which AMD's driver describes its GPUs.
const AMD_INFO_DIR: &str = "sys/class/kfd/kfd/topology/nodes";
const AMD_SHARED_DEVICE: &str = "dev/kfd";
/// The device for all GPUs in WSL 2. It exists even if none can compute, so the owner states their number.
const WSL_SHARED_DEVICE: &str = "dev/dxg";

/// One unit of a generic resource, such as a single GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GenericResourceUnit {
    /// The id passed to programs: the UUID of a GPU, or otherwise a number.
    id: String,
    /// The device files to mount in the task's sandbox.
    devices: Vec<PathBuf>,
    /// Those that it shares with other units. They may appear at any time.
    shared_devices: Vec<PathBuf>,
}

/// The units of all generic resources that a node offers, by resource name.
#[derive(Clone, Debug, Default)]
pub(crate) struct GenericResources(BTreeMap<String, Vec<GenericResourceUnit>>);

impl GenericResources {
    /// Detects the machine's GPUs and adds the resources configured by the node's owner, whose
    /// counts take precedence.
    pub(crate) fn discover(configured: &BTreeMap<String, u32>) -> Self {
        Self::discover_in(Path::new("/"), configured)
    }

    fn discover_in(root: &Path, configured: &BTreeMap<String, u32>) -> Self {
        let mut gpus = detect_gpus(root);
        if let Ok(visible) = std::env::var("CUDA_VISIBLE_DEVICES") {
            gpus = select_visible(&gpus, &visible);
        }
        let mut all = BTreeMap::from([(GPU_RESOURCE.to_owned(), gpus)]);
        for (name, count) in configured {
            let found = all.remove(name).unwrap_or_default();
            let extra = (found.len()..*count as usize).map(|number| GenericResourceUnit {
                id: number.to_string(),
                devices: Vec::new(),
                shared_devices: Vec::from_iter(
                    (name == GPU_RESOURCE).then(|| root.join(WSL_SHARED_DEVICE)),
                ),
            });
            all.insert(
                name.clone(),
                found
                    .iter()
                    .take(*count as usize)
                    .cloned()
                    .chain(extra)
                    .collect(),
            );
        }
        all.retain(|_, units| !units.is_empty());
        Self(all)
    }

    /// The node labels that advertise the number of units of each resource.
    pub(crate) fn labels(&self) -> impl Iterator<Item = (String, String)> + '_ {
        self.0.iter().map(|(name, units)| {
            (
                format!("{RESOURCE_LABEL_PREFIX}{name}"),
                units.len().to_string(),
            )
        })
    }

    pub(super) fn into_pools(self) -> BTreeMap<String, GenericResourcePool> {
        self.0
            .into_iter()
            .map(|(name, units)| (name, GenericResourcePool::new(units)))
            .collect()
    }
}

/// The units of one generic resource, and how much of each is reserved.
pub(super) struct GenericResourcePool {
    units: Vec<GenericResourceUnit>,
    usage: Arc<UnitUsage>,
    /// Serves the waiting tasks in order, so that large requests do not starve.
    turn: tokio::sync::Mutex<()>,
}

struct UnitUsage {
    /// The reserved thousandths of each unit.
    shares: Mutex<Vec<u64>>,
    released: Notify,
}

impl GenericResourcePool {
    fn new(units: Vec<GenericResourceUnit>) -> Self {
        let usage = UnitUsage {
            shares: Mutex::new(vec![0; units.len()]),
            released: Notify::new(),
        };
        Self {
            units,
            usage: Arc::new(usage),
            turn: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn count(&self) -> u32 {
        self.units.len() as u32
    }

    /// Waits for `quantity` and reserves it. The request is capped at the pool's size.
    pub(super) async fn reserve(
        &self,
        name: &str,
        quantity: ResourceQuantity,
    ) -> ReservedResourceUnits {
        let _turn = self.turn.lock().await;
        loop {
            if let Some(reserved) = self.try_reserve(name, quantity) {
                return reserved;
            }
            self.usage.released.notified().await;
        }
    }

    fn try_reserve(&self, name: &str, quantity: ResourceQuantity) -> Option<ReservedResourceUnits> {
        let wanted = quantity.unit_count().min(self.count()) as usize;
        let share = quantity.shares_per_unit();
        let mut shares = self.usage.shares.lock();
        let has_room =
            |position: &usize| shares[*position] + share <= ResourceQuantity::SHARES_PER_UNIT;
        let mut positions: Vec<usize> = (0..shares.len()).filter(has_room).collect();
        if positions.len() < wanted {
            return None;
        }
        // The fullest units first, which keeps the others free for tasks that need a whole one.
        positions.sort_by_key(|position| std::cmp::Reverse(shares[*position]));
        positions.truncate(wanted);
        positions
            .iter()
            .for_each(|position| shares[*position] += share);
        Some(ReservedResourceUnits {
            name: name.to_owned(),
            units: positions.iter().map(|it| self.units[*it].clone()).collect(),
            positions,
            share,
            usage: Arc::clone(&self.usage),
        })
    }
}

/// Units of a generic resource, or a share of one, that are reserved until this value is dropped.
pub(super) struct ReservedResourceUnits {
    name: String,
    units: Vec<GenericResourceUnit>,
    /// The units' positions in their pool.
    positions: Vec<usize>,
    /// The reserved thousandths of each unit.
    share: u64,
    usage: Arc<UnitUsage>,
}

impl ReservedResourceUnits {
    /// The resource's name in job files.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = &Path> {
        let own = self.units.iter().flat_map(|unit| &unit.devices);
        let shared = self.units.iter().flat_map(|unit| &unit.shared_devices);
        own.chain(shared.filter(|it| it.exists()))
            .map(PathBuf::as_path)
    }

    /// The environment variables that list the reserved units. CUDA uses only the GPUs in
    /// `CUDA_VISIBLE_DEVICES`.
    pub(super) fn variables(&self) -> Result<Vec<(EnvName, EnvValue)>, InvalidArgOrEnvTextError> {
        let ids: Vec<_> = self.units.iter().map(|unit| unit.id.as_str()).collect();
        let swarm_variable = format!(
            "SWARM_RESOURCE_{}",
            self.name.to_ascii_uppercase().replace(['-', '.'], "_")
        );
        let cuda = ["CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"].map(str::to_owned);
        // ROCm reads these variables too, as positions among the devices that the task can open.
        let is_amd = self
            .devices()
            .any(|device| device.parent().is_some_and(|dir| dir.ends_with("dev/dri")));
        let cuda = cuda
            .into_iter()
            .filter(|_| self.name == GPU_RESOURCE && !is_amd);
        cuda.chain([swarm_variable])
            .map(|name| Ok((name.try_into()?, ids.join(",").try_into()?)))
            .collect()
    }
}

impl Drop for ReservedResourceUnits {
    fn drop(&mut self) {
        let mut shares = self.usage.shares.lock();
        self.positions
            .iter()
            .for_each(|position| shares[*position] -= self.share);
        self.usage.released.notify_one();
    }
}

/// Returns the GPUs that a value of `CUDA_VISIBLE_DEVICES` lists, by position or by a prefix of their
/// UUID. As in CUDA, the list ends at the first entry that names no GPU.
fn select_visible(gpus: &[GenericResourceUnit], list: &str) -> Vec<GenericResourceUnit> {
    let find = |entry: &str| match entry.parse::<usize>() {
        Ok(position) => gpus.get(position),
        Err(_) => gpus
            .iter()
            .find(|gpu| !entry.is_empty() && gpu.id.starts_with(entry)),
    };
    let listed: Vec<_> = list.split(',').map(str::trim).map_while(find).collect();
    gpus.iter()
        .filter(|gpu| listed.contains(gpu))
        .cloned()
        .collect()
}

/// Detects the GPUs of a machine whose file system is at `root`, in the order of their PCI addresses.
fn detect_gpus(root: &Path) -> Vec<GenericResourceUnit> {
    let read_descriptions = |dir: &str, file: &str| {
        let gpus = fs::read_dir(root.join(dir)).into_iter().flatten().flatten();
        let mut paths: Vec<_> = gpus.map(|gpu| gpu.path().join(file)).collect();
        paths.sort();
        paths
            .iter()
            .filter_map(|path| fs::read_to_string(path).ok())
            .collect::<Vec<_>>()
    };
    let existing_path = |path: String| Some(root.join(path)).filter(|path| path.exists());
    let [control, unified_memory, _] = NVIDIA_SHARED_DEVICES.map(|it| root.join(it));
    // Otherwise a GPU without a device file is withheld on purpose, as in a container.
    let is_driver_unused = !control.exists();
    let nvidia = read_descriptions(NVIDIA_INFO_DIR, "information")
        .into_iter()
        .filter_map(|text| {
            let value = |name| {
                text.lines()
                    .find_map(|line| line.strip_prefix(name))
                    .map(str::trim)
            };
            let id = value("GPU UUID:")?.to_owned();
            let minor = value("Device Minor:")?;
            if is_driver_unused {
                create_nvidia_devices(root, &["-c", minor, "-c", NVIDIA_CONTROL_MINOR]);
            }
            let gpu = existing_path(format!("dev/nvidia{minor}"))?;
            if !unified_memory.exists() {
                create_nvidia_devices(root, &["-u", "-c", "0"]);
            }
            Some(GenericResourceUnit {
                id,
                devices: vec![gpu],
                shared_devices: NVIDIA_SHARED_DEVICES.map(|it| root.join(it)).into(),
            })
        });
    let amd = read_descriptions(AMD_INFO_DIR, "properties")
        .into_iter()
        .filter_map(|text| {
            let minor = text
                .lines()
                .find_map(|line| line.strip_prefix("drm_render_minor "))?
                .trim();
            let gpu = existing_path(format!("dev/dri/renderD{minor}"))?;
            Some(GenericResourceUnit {
                id: minor.to_owned(),
                devices: vec![gpu],
                shared_devices: vec![root.join(AMD_SHARED_DEVICE)],
            })
        });
    nvidia.chain(amd).collect()
}

/// Does what CUDA would do on first use, but cannot do in a sandbox.
fn create_nvidia_devices(root: &Path, arguments: &[&str]) {
    match Command::new(root.join(NVIDIA_MODPROBE))
        .args(arguments)
        .output()
    {
        Ok(output) if output.status.success() => {}
        _ => tracing::warn!(
            "NVIDIA's device files are incomplete; run `nvidia-modprobe {}` as root",
            arguments.join(" ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use futures::FutureExt;

    use super::*;

    /// A fake root file system with two NVIDIA GPUs, as the driver presents them.
    fn machine() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("dev")).unwrap();
        fs::write(root.path().join("dev/nvidiactl"), "").unwrap();
        for (minor, id) in [(0, "GPU-0a"), (1, "GPU-1b")] {
            let info_dir = root
                .path()
                .join(NVIDIA_INFO_DIR)
                .join(format!("0000:0{minor}:00.0"));
            fs::create_dir_all(&info_dir).unwrap();
            let text = format!(
                "Model: \t\t Made for a test\nGPU UUID: \t {id}\nDevice Minor: \t {minor}\n"
            );
            fs::write(info_dir.join("information"), text).unwrap();
            fs::write(root.path().join(format!("dev/nvidia{minor}")), "").unwrap();
        }
        root
    }

    #[test]
    fn gpus_are_detected_with_their_device_files() {
        let machine = machine();
        let gpus = detect_gpus(machine.path());
        let names = gpus.iter().map(|gpu| gpu.id.as_str()).collect::<Vec<_>>();
        assert_eq!(names, ["GPU-0a", "GPU-1b"]);
        let pool = GenericResourcePool::new(gpus);
        assert_eq!(device_names(&pool), ["nvidia0", "nvidiactl"]);

        fs::write(machine.path().join("dev/nvidia-uvm"), "").unwrap();
        assert_eq!(device_names(&pool), ["nvidia0", "nvidiactl", "nvidia-uvm"]);
    }

    #[test]
    fn device_files_of_an_unused_driver_are_created() {
        let machine = machine();
        let (devices, program) = (
            machine.path().join("dev"),
            machine.path().join(NVIDIA_MODPROBE),
        );
        fs::remove_dir_all(&devices).unwrap();
        fs::create_dir(&devices).unwrap();
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        let script = format!(
            "#!/bin/sh\ncd {}; case $1 in -u) touch nvidia-uvm;; *) touch nvidia$2 nvidiactl;; esac\n",
            devices.display()
        );
        // Another test's child could inherit a descriptor that this process has open for writing, and
        // the file could then not be executed.
        let write = ["-c", r#"printf %s "$1" > "$0""#];
        Command::new("sh")
            .args(write)
            .arg(&program)
            .arg(script)
            .status()
            .unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();

        let pool = GenericResourcePool::new(detect_gpus(machine.path()));

        assert_eq!(pool.count(), 2);
        assert_eq!(device_names(&pool), ["nvidia0", "nvidiactl", "nvidia-uvm"]);
    }

    #[test]
    fn configured_gpu_gets_the_device_of_wsl() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("dev")).unwrap();
        fs::write(root.path().join(WSL_SHARED_DEVICE), "").unwrap();
        let configured = BTreeMap::from([("licence".to_owned(), 1), (GPU_RESOURCE.to_owned(), 1)]);

        let pools = GenericResources::discover_in(root.path(), &configured).into_pools();

        assert_eq!(device_names(&pools[GPU_RESOURCE]), ["dxg"]);
        assert!(device_names(&pools["licence"]).is_empty());
    }

    /// The device files that a task with one unit would get now.
    fn device_names(pool: &GenericResourcePool) -> Vec<String> {
        let reserved = pool.try_reserve("any", ResourceQuantity::units(1)).unwrap();
        let name = |path: &Path| path.file_name().unwrap().display().to_string();
        reserved.devices().map(name).collect()
    }

    #[tokio::test]
    async fn gpu_is_reserved_by_one_task_at_a_time() {
        let machine = machine();
        let pool = GenericResourcePool::new(detect_gpus(machine.path()));
        let one = pool.reserve(GPU_RESOURCE, ResourceQuantity::units(1)).await;
        let two = pool.reserve(GPU_RESOURCE, ResourceQuantity::units(1)).await;
        let id = |held: &ReservedResourceUnits| held.variables().unwrap()[0].1.clone();
        assert_ne!(id(&one), id(&two));
        assert!(
            pool.reserve(GPU_RESOURCE, ResourceQuantity::units(1))
                .now_or_never()
                .is_none(),
            "a third reservation must wait"
        );
        let (freed, ()) = (id(&one), drop(one));
        assert_eq!(
            id(&pool.reserve(GPU_RESOURCE, ResourceQuantity::units(1)).await),
            freed
        );
    }

    #[tokio::test]
    async fn amd_gpu_is_selected_by_its_device_file_alone() {
        let gpu = GenericResourceUnit {
            id: "128".to_owned(),
            devices: vec!["/dev/dri/renderD128".into()],
            shared_devices: Vec::new(),
        };
        let pool = GenericResourcePool::new(vec![gpu]);
        let reserved = pool.reserve(GPU_RESOURCE, ResourceQuantity::units(1)).await;
        let variables = reserved.variables().unwrap();
        let names: Vec<_> = variables.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["SWARM_RESOURCE_GPU"]);
    }

    #[test]
    fn configured_counts_add_or_hide_resources() {
        let configured = BTreeMap::from([("licence".to_owned(), 2), (GPU_RESOURCE.to_owned(), 0)]);
        let labels: Vec<_> = GenericResources::discover(&configured).labels().collect();
        assert_eq!(labels, [("resource.licence".to_owned(), "2".to_owned())]);
    }

    fn gpus(ids: &[&str]) -> Vec<GenericResourceUnit> {
        ids.iter()
            .map(|id| GenericResourceUnit {
                id: (*id).to_owned(),
                devices: Vec::new(),
                shared_devices: Vec::new(),
            })
            .collect()
    }

    #[test]
    fn shares_fill_one_unit_before_they_take_another() {
        let pool = GenericResourcePool::new(gpus(&["a", "b"]));
        let quarter = || pool.try_reserve("gpu", ResourceQuantity::share(0.25).unwrap());
        let mut quarters = vec![quarter().unwrap(), quarter().unwrap()];
        let whole = pool.try_reserve("gpu", ResourceQuantity::units(1)).unwrap();
        assert_eq!(whole.units, gpus(&["b"]));

        quarters.extend([quarter().unwrap(), quarter().unwrap()]);
        assert!(quarters.iter().all(|it| it.units == gpus(&["a"])));
        assert!(quarter().is_none());
        drop(whole);
        assert!(
            pool.try_reserve("gpu", ResourceQuantity::units(2))
                .is_none()
        );
        drop(quarters);
        assert!(
            pool.try_reserve("gpu", ResourceQuantity::units(2))
                .is_some()
        );
    }

    #[test]
    fn only_the_gpus_in_cuda_visible_devices_are_offered() {
        let all = gpus(&["GPU-aa", "GPU-bb", "GPU-cc"]);
        assert_eq!(
            select_visible(&all, "2, GPU-a,2"),
            gpus(&["GPU-aa", "GPU-cc"])
        );
        assert_eq!(select_visible(&all, "1,-1,0"), gpus(&["GPU-bb"]));
        assert_eq!(select_visible(&all, ""), []);
    }
}
