# METABEGIN
# X-Env-Layer-Name: k3s-server
# X-Env-Layer-Version: 1.0.0
# X-Env-Layer-Category: server
# X-Env-Layer-Desc: The datastore of a highly available K3s, with its data and
#  its configuration kept across the slots of an A/B image.
# X-Env-Layer-Requires: systemd-net-min
#
# X-Env-VarPrefix: k3sserver
#
# X-Env-Var-enable: y
# X-Env-Var-enable-Desc: Start the server at boot, as soon as there is a
#  configuration.
# X-Env-Var-enable-Required: n
# X-Env-Var-enable-Valid: bool
# X-Env-Var-enable-Set: y
# METAEND
---
mmdebstrap:
  architectures:
    - arm64
  packages:
    - bubblewrap
    - ca-certificates
    - init-system-helpers
    - restic
    - systemd-timesyncd
  customize-hooks:
    # The package that `make deb` has built, copied to pkgs/ of this source directory.
    - mkdir -p $1/tmp/k3s-server && cp pkgs/k3s-server_*_arm64.deb $1/tmp/k3s-server/
    - chroot $1 sh -c "apt-get install -y --no-install-recommends /tmp/k3s-server/*.deb"
    - rm -rf $1/tmp/k3s-server
    # Both directories must exist for the bind mounts. They must be empty, because files from the image would overwrite
    # the host's files at every boot.
    - install -d -m 0755 $1/etc/k3s
    - install -d -m 0700 $1/var/lib/k3s-server
    - rm -rf $1/etc/k3s/config.yaml $1/etc/k3s/config.yaml.d
    # A new slot is kept only if the health check passes in it. A layout without slots never runs the check.
    - systemctl --root=$1 enable k3s-server-health.service
    - igconf isy k3sserver_enable || systemctl --root=$1 disable k3s-server.service
