# What surrounds an emulated machine: a network namespace of its own, which the lab has wired to its switch by eth0.
set -eu

# The address is the machine's; what is here only passes on what that says.
ip address flush dev eth0
ip link add name wire type bridge
ip tuntap add tap0 mode tap
for interface in eth0 tap0; do ip link set "$interface" master wire up; done
ip link set wire up

/usr/lib/qemu/virtiofsd --socket-path="$DIRECTORY/disk" -o source=/ -o cache=always -o sandbox=chroot -o log_level=err &
until [ -S "$DIRECTORY/disk" ]; do
    kill -0 $!
    sleep 0.01
done
# With a thread for each CPU, QEMU 7.2 can execute a breakpoint that the kernel's code patching has already removed.
exec qemu-system-x86_64 -accel tcg,thread=single -cpu "$PROCESSOR" -smp 2 \
    -m "$MEMORY" -object "memory-backend-memfd,id=memory,size=$MEMORY,share=on" -numa node,memdev=memory \
    -chardev "socket,id=disk,path=$DIRECTORY/disk" -device vhost-user-fs-pci,chardev=disk,tag=disk \
    -netdev tap,id=wire,ifname=tap0,script=no,downscript=no \
    -device "virtio-net-pci,netdev=wire,mac=$HARDWARE_ADDRESS,romfile=" \
    -nodefaults -no-reboot -display none -serial stdio \
    -kernel "$KERNEL" -initrd "$DIRECTORY/initrd" -append "$KERNEL_LINE"
