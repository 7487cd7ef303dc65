//! Simulates an NVIDIA GPU by creating its files in /sys and /dev.

/// The PCI device number of a GPU with memory of its own.
pub const H100: &str = "0x2330";
/// The PCI device number of a GPU with unified memory.
pub const DGX_SPARK: &str = "0x2e12";

/// A command prefix that runs a program on a machine with this GPU. It requires root.
#[must_use]
pub fn wrapper(device: &str) -> [String; 6] {
    let script = format!(
        r#"mount -t tmpfs gpu /sys/bus
        card=/sys/bus/pci/devices/0000:01:00.0; mkdir -p $card
        echo 0x10de >$card/vendor; echo 0x030200 >$card/class; echo {device} >$card/device
        cp -ax /dev /sys/bus/dev; mount --rbind /dev/shm /sys/bus/dev/shm
        cp -a /dev/null /sys/bus/dev/nvidia0; mount --rbind /sys/bus/dev /dev
        exec "$0" "$@""#
    );
    ["unshare", "--mount", "--propagation=slave", "sh", "-ec", &script].map(str::to_owned)
}
