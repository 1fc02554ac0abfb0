//! Renders and numbers commands, leaves out those that need not run, and enforces the limits on their size.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use serde_bytes::ByteBuf;
use swarm_protocol::workspace::CommandPart;

use crate::header::TableHeader;
use crate::limits::{COMMAND_BYTES_MAX, EXPANDED_BYTES_MAX};
use crate::perl::PerlEvaluator;
use crate::prelude::{BLOCK_FILE, PreludeTemplate};
use crate::quoting::SLOT_MARKER;
use crate::resume::FinishedCommands;
use crate::template::{CommandTemplate, TemplateParser, TemplateValues};
use crate::{ExpandError, ParallelArgs};

/// One command for bash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpandedCommand {
    /// The number of the command, from 1: `{#}`.
    pub sequence: u64,
    pub line: Vec<CommandPart>,
    /// How many of the line's first parts carry out options such as `--workdir`, and are not shown.
    pub prelude_len: usize,
    /// The line with NUL for the slot number and for each modified item, such as `{.}`. `None` if
    /// it modifies no item.
    pub masked_line: Option<Box<[u8]>>,
    /// The items, split into columns and not quoted.
    pub items: Vec<OsString>,
    /// The text that starts each line of output, without the tab that follows it.
    pub tag: Option<Vec<u8>>,
    /// The file with the command's block of the input.
    pub stdin: Option<PathBuf>,
}

pub(crate) struct CommandList {
    line: CommandTemplate,
    masked_line: Option<CommandTemplate>,
    tag: Option<CommandTemplate>,
    prelude: PreludeTemplate,
    perl: PerlEvaluator,
    finished: FinishedCommands,
    line_bytes_max: usize,
    /// That of the latest command, even if it was left out.
    sequence: u64,
    commands: Vec<ExpandedCommand>,
    /// The approximate memory that `commands` occupies.
    bytes: usize,
}

impl CommandList {
    pub(crate) fn new(
        args: &ParallelArgs,
        command: &[&[u8]],
        header: &TableHeader,
        appends_items: bool,
    ) -> Result<Self, ExpandError> {
        let parser = TemplateParser { args, header };
        // `-s` counts the NUL that ends the line.
        let requested_max = args.max_chars.map_or(usize::MAX, |it| it.saturating_sub(1));
        let line = parser.command(command, appends_items)?;
        Ok(Self {
            masked_line: line.masked(),
            line,
            tag: parser.tag()?,
            prelude: PreludeTemplate::new(&parser)?,
            perl: PerlEvaluator::default(),
            finished: FinishedCommands::load(args)?,
            line_bytes_max: requested_max.min(COMMAND_BYTES_MAX),
            sequence: 0,
            commands: Vec::new(),
            bytes: 0,
        })
    }

    pub(crate) fn for_blocks(args: &ParallelArgs, command: &[&[u8]]) -> Result<Self, ExpandError> {
        Self::new(args, command, &TableHeader::default(), args.cat)
    }

    pub(crate) const fn line(&self) -> &CommandTemplate {
        &self.line
    }

    pub(crate) const fn line_bytes_max(&self) -> usize {
        self.line_bytes_max
    }

    /// The length of the line that `items` would give after `offset` further commands.
    pub(crate) fn line_len(&self, items: &[&[u8]], offset: usize, total: usize) -> usize {
        let values = TemplateValues {
            items,
            sequence: self.sequence + offset as u64 + 1,
            total,
            perl: &self.perl,
        };
        self.line.render(values).len()
    }

    /// Removes the commands so far.
    pub(crate) fn take(&mut self) -> Vec<ExpandedCommand> {
        self.bytes = 0;
        std::mem::take(&mut self.commands)
    }

    /// Adds the next of `total` commands, with a block as its standard input.
    pub(crate) fn push_block(
        &mut self,
        args: &ParallelArgs,
        block: PathBuf,
        total: usize,
    ) -> Result<(), ExpandError> {
        // Without `--cat`, GNU parallel's `{}` stands for one empty item.
        let item = if args.cat { BLOCK_FILE } else { b"" };
        self.push(&[item], total, Some(block))
    }

    /// Adds the next of `total` commands. A command with a block as `stdin` reports no items.
    pub(crate) fn push(
        &mut self,
        items: &[&[u8]],
        total: usize,
        stdin: Option<PathBuf>,
    ) -> Result<(), ExpandError> {
        self.sequence += 1;
        let sequence = self.sequence;
        let values = TemplateValues {
            items,
            sequence,
            total,
            perl: &self.perl,
        };
        let line = self.line.render(values);
        let masked_line = self.masked_line.as_ref().map(|it| it.render(values));
        let tag = self.tag.as_ref().map(|tag| tag.render(values));
        let items = if stdin.is_some() { &[] } else { items };
        let is_first = self.commands.is_empty();
        let prelude = self
            .prelude
            .render(TemplateValues { items, ..values }, is_first);
        let is_skipped = self.perl.finish_command()?;
        if is_skipped
            || self
                .finished
                .contains(sequence, prelude.stdout_file.as_deref())
        {
            return Ok(());
        }
        let limit = self
            .line_bytes_max
            .min(COMMAND_BYTES_MAX.saturating_sub(prelude.code.len()));
        if line.len() > limit {
            let len = line.len();
            return Err(ExpandError::CommandTooLong {
                sequence,
                len,
                limit,
            });
        }
        let masked_line = (masked_line.is_some() || prelude.masked_code.is_some()).then(|| {
            let code = prelude.masked_code.as_ref().unwrap_or(&prelude.code);
            [&code[..], masked_line.as_ref().unwrap_or(&line)].concat()
        });

        let item_bytes = items.iter().map(|it| it.len() + size_of::<OsString>());
        let texts = [&prelude.code, &line]
            .into_iter()
            .chain(&tag)
            .chain(&masked_line);
        self.bytes += size_of::<ExpandedCommand>() + size_of::<CommandPart>();
        self.bytes += item_bytes.chain(texts.map(Vec::len)).sum::<usize>();
        if self.bytes > EXPANDED_BYTES_MAX {
            return Err(ExpandError::CommandsTooLarge);
        }
        let mut parts = Vec::with_capacity(1);
        push_parts(&prelude.code, &mut parts);
        let prelude_len = parts.len();
        push_parts(&line, &mut parts);
        self.commands.push(ExpandedCommand {
            sequence,
            line: parts,
            prelude_len,
            masked_line: masked_line.map(Vec::into_boxed_slice),
            items: items
                .iter()
                .map(|it| OsStr::from_bytes(it).to_owned())
                .collect(),
            tag,
            stdin,
        });
        Ok(())
    }
}

fn push_parts(code: &[u8], parts: &mut Vec<CommandPart>) {
    for (index, text) in code.split(|byte| *byte == SLOT_MARKER).enumerate() {
        if index > 0 {
            parts.push(CommandPart::SlotNumber);
        }
        if !text.is_empty() {
            parts.push(CommandPart::Text(ByteBuf::from(text)));
        }
    }
}
