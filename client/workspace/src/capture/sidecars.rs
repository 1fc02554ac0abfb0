//! Guesses which files belong to a named one, such as the index `x.bam.bai` of `x.bam`.

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::{ResolvedPath, names_with_prefix};
use super::named::{has_extension, split_extension};
use super::plan::{PathUse, PathUses, WorkspacePlanner};

/// Extensions of indexes that replace the extension of their file, as in `x.bai` for `x.bam`.
const INDEX_EXTENSIONS: [(&str, &[&str]); 6] = [
    ("bam", &["bai", "csi"]),
    ("cram", &["crai"]),
    ("fa", &["dict"]),
    ("fasta", &["dict"]),
    ("fna", &["dict"]),
    ("shp", &["cpg", "dbf", "prj", "shx"]),
];
/// Extensions of indexes and checksums that are added to the name of their file, or to a common
/// prefix as by BLAST, Bowtie, BWA, HISAT2 and PLINK.
const ADDED_INDEX_EXTENSIONS: &str = "amb ann bai bed bim bt2 bt2l bwt crai csi ebwt fai fam gzi ht2 \
    ht2l idx md5 nal ndb nhr nin not nsq ntf nto ovr pac pal pdb pgen phr pin pot psam psq ptf pto \
    pvar sa sha256 tbi";

impl WorkspacePlanner<'_> {
    /// Adds the files that belong to the named `path`, which leads to `named_target`.
    pub(super) fn add_sidecars(
        &mut self,
        path: &WorkspacePath,
        named_target: &WorkspacePath,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(());
        };
        let names = self.file_system.names(&directory).unwrap_or_default();
        let mut sidecars = names_with_prefix(&names, &[name, b"."].concat()).to_vec();
        // `../out.sql` has nothing to do with `../out`.
        if !self.selector.is_in_project(path) {
            sidecars.retain(|it| has_extension(it, ADDED_INDEX_EXTENSIONS));
        }
        if let Some((stem, extension)) = split_extension(name) {
            let formats = INDEX_EXTENSIONS.iter();
            let formats = formats.filter(|(format, _)| format.as_bytes() == extension);
            let indexes = formats.flat_map(|(_, indexes)| *indexes);
            sidecars.extend(indexes.map(|index| [stem, b".", index.as_bytes()].concat()));
        }
        let sidecars = sidecars.iter().filter_map(|it| directory.join(it).ok());
        for sidecar in sidecars {
            let target = self.file_system.follow(&sidecar);
            let Some(target) = target.filter(ResolvedPath::is_file) else {
                continue;
            };
            let is_near = target.link.is_none()
                || self.selector.is_in_project(&target.path)
                || target.path.parent() == named_target.parent();
            // Indexes are often ignored, but `prod.tfvars` is no part of the word `prod`.
            let is_wanted = sidecar.file_name().is_some_and(has_index_extension)
                || self.selector.on_demand_ancestor(&sidecar).is_none();
            if is_near
                && is_wanted
                && !self.needs_own_name(&target)?
                && self
                    .selector
                    .withholds_needed(&target.path, false)?
                    .is_none()
            {
                self.send_target(&sidecar, PathUse::Sidecar, uses);
            } else {
                uses.insert((PathUse::Visible, sidecar));
            }
        }
        Ok(())
    }
}

fn has_index_extension(name: &[u8]) -> bool {
    let mut replacing = INDEX_EXTENSIONS.iter().flat_map(|(_, indexes)| *indexes);
    has_extension(name, ADDED_INDEX_EXTENSIONS) || replacing.any(|it| has_extension(name, it))
}
