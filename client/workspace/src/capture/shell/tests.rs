use super::*;

fn analyzed(line: &str) -> LineAnalysis {
    let environment = ShellEnvironment {
        variables: [
            ("REF", "/ref/a b.fa"),
            (
                "BASH_FUNC_align%%",
                "() {  local s=$1;\n bwa ${s}_R1.fq $KEY\n}",
            ),
        ]
        .into(),
        home: Some(b"/home/anna"),
        working_directory: b"/work",
    };
    analyze(line.as_bytes(), &environment)
}

fn required_by(line: &str) -> String {
    Vec::from_iter(analyzed(line).required_programs).join(" ")
}

fn words_of(line: &str, role: WordRole) -> String {
    let words = analyzed(line)
        .words
        .into_iter()
        .filter(|it| it.role == role);
    Vec::from_iter(words.map(|it| it.pattern.to_text())).join("|")
}

#[test]
fn arguments_are_unquoted_and_expanded() {
    for (line, arguments) in [
        (r#"x 'a b' c\ d "e\"f" $'g\t\x41\''"#, "a b|c d|e\"f|g\tA'"),
        (
            r#"x "$REF" $REF ~/a '~' $NONE/b"#,
            "/ref/a b.fa|/ref/a|b.fa|/home/anna/a|~|\0/b",
        ),
        (
            "f=d/a.b.c; x ${f%.*} ${f%%.*} ${f##*/} ${f/b/z} ${g:-h}",
            "d/a.b|d/a|a.b.c|d/a.z.c|h",
        ),
        ("for i in a b; do x $i.fq; done", "a|b|a.fq|b.fq"),
        ("x a{1,2} {08..10} '{b,c}' {}", "a1|a2|08|09|10|{b,c}|{}"),
        (
            "x $(basename d/a.fq .fq).bam $PWD/y",
            "d/a.fq|.fq|a.bam|/work/y",
        ),
        ("sh -c 'x $1.fq' _ a", "_|a|a.fq"),
        ("align s", "s_R1.fq|\0|s"),
    ] {
        assert_eq!(words_of(line, WordRole::Argument), arguments, "{line}");
    }
}

#[test]
fn redirections_are_told_apart() {
    let line = "x <a >b 2>c &>d >|e >>f &>>g 2>&1 <<<h > >(tee -a i) <<E\nj\nE\ny <k";
    assert_eq!(words_of(line, WordRole::Input), "a|k");
    assert_eq!(words_of(line, WordRole::Overwritten), "b|c|d|e|");
    assert_eq!(words_of(line, WordRole::Appended), "f|g|i");
    assert_eq!(words_of(line, WordRole::Text), "h|j");
}

#[test]
fn called_function_contributes_its_programs_and_variables() {
    let analysis = analyzed("A=1; align $A '$B'");
    assert_eq!(analysis.required_programs, ["bwa".to_owned()].into());
    assert_eq!(analysis.unset_variables, ["KEY".to_owned()].into());
}

#[test]
fn only_unquoted_characters_are_wildcards() {
    let glob = |word: &str| analyzed(&format!("x {word}")).words.remove(0).pattern;
    assert!(glob("a*.[b-d]?").matches("a.x.cé".as_bytes()));
    assert!(!glob("a*.[!c]").matches(b"a.c"));
    assert!(!glob("'*'?").matches(b"ab"));
    assert!(!glob("'*.c'").is_glob());
}

#[track_caller]
fn assert_required(cases: &[(&str, &str)]) {
    for (line, programs) in cases {
        assert_eq!(required_by(line), *programs, "{line}");
    }
}

#[test]
fn every_program_in_a_shell_command_is_required() {
    assert_required(&[
        ("tesseract {} - | wc -w", "tesseract wc"),
        ("a && b || c; d & e\nf", "a b c d e f"),
        (
            "LANG=C 2>/dev/null sort <in >{.}.out 2>&1 | /usr/bin/uniq",
            "sort uniq",
        ),
        (
            r#"echo "$(a "$(b)") `c x`" $((1 + (2 * n))) ${x:-y z}"#,
            "a b c",
        ),
        ("(cd dir && a) | { b; }", "a b"),
        (
            "if ! a; then b; else c; fi; for x in y z; do d $x; done",
            "a b c d",
        ),
        ("case $(a) in x|y) b;; (z) c;; esac; d", "a b c d"),
        ("'a' x \\\n y | \\b", "a b"),
    ]);
}

#[test]
fn wrapped_programs_are_required() {
    assert_required(&[
        ("ls | xargs -0r -n 1 -I{} a {}", "a ls xargs"),
        ("env X=1 timeout -s KILL 5 nice -n5 a", "a env nice timeout"),
        ("time a | exec b", "a b"),
        ("sh -c 'time a'", "a sh time"),
        ("find . -name x -exec a {} \\; -exec b {} +", "a b find"),
        (
            "bash -euo pipefail -c 'time a | diff - <(b)'",
            "a b bash diff",
        ),
    ]);
}

#[test]
fn non_program_words_are_not_required() {
    assert_required(&[
        ("echo 'a | b' \"c; d\" e\\;f # g; h", ""),
        ("f() { a; }; function g { b; }; f; g", "a b"),
        ("$TOOL x; ./own.sh; {} y", ""),
        ("cat <<END | a\nsome text\nEND", "a cat"),
        ("bash -c 'x=(a b); [[ c && d ]]; ((e++))'", "bash"),
        ("bash script.sh -c a", "bash"),
        ("timeout --signal KILL 5 a", "timeout"),
    ]);
}

#[test]
fn probed_programs_and_custom_path_lookups_are_not_required() {
    assert_required(&[
        ("if command -v pigz; then pigz x; else gzip x; fi", "gzip"),
        ("a; PATH=bin:$PATH; b", "a"),
        ("a; . venv/bin/activate; b", "a"),
        ("env PATH=bin a", "env"),
    ]);
}

#[test]
fn malformed_input_never_panics_or_hangs() {
    let fragments = [
        "(", ")", "$(", "${", "`", "'", "\"", "\\", "<<", ";;", "\n", "é", "x=", "case ", "env ",
        "#", "\r", "{", "}", "$'", "[[ ", "$x",
    ];
    for first in fragments {
        required_by(&format!("{first} ").repeat(10_000));
        for second in fragments {
            fragments
                .iter()
                .for_each(|third| drop(required_by(&format!("{first}{second}{third}"))));
        }
    }
}
