#!/bin/sh
# Boots systemd as PID 1 of a container whose namespaces `unshare` has created. The container's root is a throwaway
# overlay on this machine's root.
#
#   boot_systemd.sh ROOT STAGE SOURCE PYTHON PACKAGES
#
# ROOT      an empty directory
# STAGE     files to copy over those of this machine
# SOURCE, PYTHON, PACKAGES   directories to mount at /opt/source, /opt/python and /opt/packages, because services can
#           see neither home directories nor /tmp
set -eu
root="$1" stage="$2" source="$3" python="$4" packages="$5"

mount --make-rprivate /
mount -t tmpfs none "$root"
mkdir "$root/upper" "$root/work" "$root/new"
mount -t overlay none -o "lowerdir=/,upperdir=$root/upper,workdir=$root/work" "$root/new"
cd "$root/new"

rm -rf etc/systemd/system usr/local/lib/systemd etc/fstab etc/machine-id
cp -a "$stage/." .
for directory in source python packages; do mkdir -p "opt/$directory"; done
mount --bind -o ro "$source" opt/source
mount --bind -o ro "$python" opt/python
mount --bind -o ro "$packages" opt/packages

mount -t proc none proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=0755 none dev
for device in null zero full random urandom tty; do
  : >"dev/$device"
  mount --bind "/dev/$device" "dev/$device"
done
mkdir dev/pts dev/shm
mount -t tmpfs -o mode=1777 none dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 none dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s /proc/self/fd/0 dev/stdin
ln -s /proc/self/fd/1 dev/stdout
ln -s /proc/self/fd/2 dev/stderr
for directory in run var/log var/cache var/lib/elastic-daemon; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=0755 none "$directory"
done
mount -t tmpfs -o mode=1777 none tmp

# Of this machine's units, start only those that systemd itself needs, the journal and D-Bus.
mkdir -p run/base run/nothing
for unit in basic.target sysinit.target shutdown.target sockets.target timers.target paths.target slices.target \
  local-fs.target umount.target final.target systemd-journald.service systemd-journald.socket \
  systemd-journald-dev-log.socket dbus.service dbus.socket; do
  cp "lib/systemd/system/$unit" run/base
done
cat >run/base/default.target <<'END'
[Unit]
Requires=basic.target systemd-journald.service dbus.service
After=basic.target systemd-journald.service dbus.service
END

mkdir old
pivot_root . old
umount -l /old
mount --make-rshared /  # as on a real machine, or a service would not see its credentials
ip link set lo up
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=test SYSTEMD_GENERATOR_PATH=/run/nothing \
  SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/systemd/system:/usr/local/lib/systemd/system:/run/base \
  setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog /lib/systemd/systemd
