//! The options of GNU parallel that are not supported, and what to use instead.

use std::ffi::OsStr;

/// Supported short options without a value, after which a bundle such as `-kS` continues.
const BUNDLED_FLAGS: &str = "0Xkmqrtuv";

/// Groups of options, separated by spaces, with their remedy. Long options match with or without
/// their inner hyphens.
const REMEDIES: &[(&str, &str)] = &[
    (
        "-S --sshlogin --sshloginfile --slf --ssh --ssh-delay -M --controlmaster --filter-hosts \
         --filter-host --hostgroups --hostgroup --hostgrp --hgrp --rsync-opts",
        "remove it: `swarm add HOST` adds a machine for good, and `--where` selects nodes",
    ),
    (
        "--onall --nonall",
        "use `--on-all` to run a command on every machine",
    ),
    (
        "--transfer --transfer-file --transfer-files --tf --basefile --bf -B --return --trc \
         --cleanup",
        "remove it: named files are sent and results come back; `--include` sends further files",
    ),
    ("-W", "use `--workdir`"),
    (
        "--files --output-as-files",
        "use `--results`, or redirect the output, as in 'COMMAND {} > out/{#}.txt'",
    ),
    (
        "--memsuspend --noswap",
        "use `--memfree SIZE` to reserve memory for each command",
    ),
    (
        "--limit --use-sockets-instead-of-threads --use-cores-instead-of-threads \
         --use-cpus-instead-of-cores",
        "use `-j` to limit how many commands run at once, or `--cpus` to reserve cores",
    ),
    (
        "--bg --fg --wait --semaphore --semaphore-name --id --semaphore-timeout --st",
        "use `--detach` to run a job in the background, and `swarm attach JOB` to wait for it",
    ),
    (
        "--rpl --parens --extensionreplace --er -U --basenamereplace --bnr --dirnamereplace --dnr \
         --basenameextensionreplace --bner --seqreplace --slotreplace",
        "use the standard replacement strings, such as `{.}`, `{/}`, `{//}`, `{#}` and `{%}`",
    ),
    (
        "--process-slot-var",
        "set the variable in the command, as in 'NAME=$(({%} - 1)) COMMAND {}'",
    ),
    (
        "--arg-sep --arg-file-sep",
        "use `:::` and `::::`, or pipe the items in",
    ),
    (
        "--filter -E -e --eof",
        "filter the items first, for example with `grep`, `awk` or `sed`",
    ),
    ("--fifo", "use `--cat`"),
    (
        "--round-robin --round --block-timeout --bt --regexp --regex --remove-rec-sep --rrs",
        "use `--pipe` with `--block`, `-N`, or literal `--recstart` and `--recend`",
    ),
    (
        "--tee --shard --bin --group-by",
        "write each command's input to a file first, and pass the files as items",
    ),
    (
        "--template --tmpl",
        "fill in the template in the command, for example with `sed`",
    ),
    (
        "--tty -T -o --open-tty -p --interactive --tmux --tmux-pane",
        "commands have no terminal; use `--dry-run` to review them first",
    ),
    (
        "--ctag --ctag-string --color --colour --color-failed --colour-failed --color-fail \
         --colour-fail --cf --latest-line --ll",
        "use `--tag` or `--tagstring` to tell the output of commands apart",
    ),
    (
        "--sql --sql-master --sql-worker --sql-and-worker",
        "remove it: the swarm stores the job, and `--joblog` records the results",
    ),
    (
        "--record-env --session",
        "remove it: exported variables and functions are passed on, and `--env` adds others",
    ),
    (
        "-J --profile --shebang --hashbang --shebang-wrap -Y --embed",
        "put the whole `swarm run` command line in a shell script",
    ),
    (
        "--number-of-cpus --number-of-cores --number-of-sockets --number-of-threads",
        "use `swarm nodes` to list the machines and their slots",
    ),
    ("--shell-quote --shell_quote", "use bash's `printf %q`"),
    ("-H", "use `--halt`"),
    ("-V --version --min-version", "use `swarm --version`"),
    (
        "--tmpdir --tempdir --compress --compress-program --use-compress-program \
         --decompress-program --use-decompress-program --term-seq --total-jobs --total --silent \
         --no-keep-order --nok --no-k -g -x --exit --show-limits --max-line-length-allowed \
         --ctrl-c --no-ctrl-c --tollef --bug --shell-completion -D --debug",
        "remove it; `swarm run --help` lists the supported options",
    ),
];

/// An option of GNU parallel that is not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("GNU parallel's option `{name}` is not supported")]
pub struct UnsupportedOption {
    name: String,
    remedy: &'static str,
}

impl UnsupportedOption {
    /// What to use instead.
    pub fn hint(&self) -> Option<String> {
        Some(self.remedy.to_owned())
    }
}

/// Recognizes an unsupported option of GNU parallel, also as `--name=value` or in a bundle of short
/// options. `word` must be in the position of an option, not that of a value.
pub fn unsupported_option(word: &OsStr) -> Option<UnsupportedOption> {
    let word = word.to_string_lossy();
    let name = if word.starts_with("--") {
        word.split('=').next()?.to_owned()
    } else {
        let mut letters = word.strip_prefix('-')?.chars();
        format!("-{}", letters.find(|it| !BUNDLED_FLAGS.contains(*it))?)
    };
    let is_spelling = |option: &str| {
        let compact = option.strip_prefix("--").map(|it| it.replace('-', ""));
        option == name || compact.is_some_and(|it| name.strip_prefix("--") == Some(&it))
    };
    let (_, remedy) = REMEDIES
        .iter()
        .find(|(options, _)| options.split(' ').any(is_spelling))?;
    Some(UnsupportedOption { name, remedy })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_is_recognized_in_every_form() {
        for (word, name) in [
            ("--ssh=rsh", "--ssh"),
            ("--sshdelay", "--sshdelay"),
            ("-kShost", "-S"),
        ] {
            assert_eq!(unsupported_option(word.as_ref()).unwrap().name, name);
        }
    }

    #[test]
    fn supported_options_and_their_values_are_not_reported() {
        for word in ["-k", "-IS", "--on-all", "--tag", "--", "-", "echo"] {
            assert_eq!(unsupported_option(word.as_ref()), None, "{word}");
        }
    }
}
