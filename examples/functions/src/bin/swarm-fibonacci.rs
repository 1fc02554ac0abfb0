//! Computes a Fibonacci number by recursive fork and join: each call asks for two more calls, and
//! adds their results.
//!
//!     cargo run --release --locked --workspace --bin swarm-fibonacci -- 19
//!
//! The computation continues if this program exits. `swarm-fibonacci --job ID` gets its result.

use std::io::Write;

use swarm_sdk::{Swarm, task};

#[task(dynamic = true)]
fn fibonacci(n: u32) -> Result<u64, String> {
    if n < 2 {
        return Ok(n.into());
    }
    // The first run ends at this `?`. The second finds the results, and continues.
    let (previous, before_previous) = task::gather((
        task::call(fibonacci, (n - 1,)),
        task::call(fibonacci, (n - 2,)),
    ))?;
    Ok(previous? + before_previous?)
}

fn main() -> anyhow::Result<()> {
    let swarm = Swarm::connect()?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let job = match &arguments[..] {
        [n] => swarm.spawn_all(fibonacci, [(n.parse()?,)])?,
        [flag, id] if flag == "--job" => swarm.calls(id),
        _ => anyhow::bail!("usage: swarm-fibonacci N | --job ID"),
    };
    let mut out = std::io::stdout();
    writeln!(out, "job {}", job.id())?;
    for value in job.wait()? {
        writeln!(out, "{value}")?;
    }
    Ok(())
}
