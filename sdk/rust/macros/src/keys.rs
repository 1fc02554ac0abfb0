//! The keys that `#[task(…)]` accepts. A test of the CLI compares them with the job file's schema.

/// The stage keys that apply to a function, each with the keys of its table. An empty list allows any.
pub(crate) const TASK_KEYS: &[(&str, &[&str])] = &[
    ("conda", &[]),
    ("dynamic", &[]),
    ("env", &[]),
    ("folders", &[]),
    ("image", &[]),
    ("inputs", &[]),
    ("limits", &["fuel", "outputs", "stdout"]),
    ("nan", &[]),
    ("network", &[]),
    ("offline", &[]),
    ("resources", &[]),
    (
        "retry",
        &["backoff", "lost_max", "max", "max_backoff", "on"],
    ),
    ("reuse", &[]),
    ("secrets", &[]),
    ("ship", &[]),
    ("speculate", &[]),
    ("timeout", &["queue", "run", "total"]),
    ("where", &["avoid", "prefer", "require", "strategy"]),
    ("with", &[]),
];

/// Checks the parts of a dotted key. The error is a message for the user.
pub(crate) fn check_key(key: &[String]) -> Result<(), String> {
    let Some(first) = key.first() else {
        return Ok(());
    };
    let Some((_, inner_keys)) = TASK_KEYS.iter().find(|(name, _)| name == first) else {
        let names = Vec::from_iter(TASK_KEYS.iter().map(|(name, _)| *name));
        return Err(format!(
            "`#[task]` has no key `{first}`; expected memory, {}",
            names.join(", ")
        ));
    };
    match key.get(1) {
        Some(inner) if !inner_keys.is_empty() && !inner_keys.contains(&inner.as_str()) => {
            Err(format!(
                "`{first}` has no key `{inner}`; expected {}",
                inner_keys.join(", ")
            ))
        }
        _ => Ok(()),
    }
}
