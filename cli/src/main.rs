//! The `swarm` binary.

fn main() {
    swarm_cli::main()
}
