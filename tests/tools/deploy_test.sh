#!/usr/bin/env bash
# Runs the files of tools/deploy: the Compose file with Podman, and the units under a systemd in a container. Needs root.
# Usage: deploy_test.sh BUNDLE SYSTEM [compose|units]    an unpacked bundle, and a Debian system as the image's base
set -euo pipefail
if [ $$ -ne 1 ]; then  # All processes, mounts and networks end with these namespaces.
  scratch=$(mktemp -d)
  # systemd needs a control group of its own. This one has no controllers, so the caller's limits still apply.
  group=$(findmnt -nt cgroup2 -o TARGET | head -n 1)$(sed -n 's/^0:://p' /proc/self/cgroup)/agon-test-$$
  mkdir "$group"
  trap 'rmdir "$scratch"; find "$group" -depth -type d -delete' EXIT
  (echo $BASHPID >"$group/cgroup.procs"
    scratch=$scratch exec timeout -s KILL 600 unshare --mount --net --cgroup --pid --mount-proc --kill-child "$0" "$@")
  exit
fi
bundle=$(realpath "$1") system=$(realpath "$2")
for folder in "$scratch" /run /var/tmp; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done
mount -t cgroup2 cgroup2 /sys/fs/cgroup
ip link set lo up
cd "$scratch"

agon() { "$bundle/bin/agon" "$@" >/dev/null; }
wait_until() {
  local deadline=$((SECONDS + 120))
  until "$@" &>/dev/null; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*"; return 1; }
    sleep 0.2
  done
}
on_failure() { show_logs=$1; trap '[ $? -eq 0 ] || { echo "failed: $BASH_COMMAND"; eval "$show_logs"; exit 1; }' EXIT; }

agon certificates keys --sites 3 --host server --host 127.0.0.1
for k in 1 2 3; do
  mkdir -p data/site-$k
  agon data synth ring data/site-$k/ring.safetensors --count 2000 --seed $k
  rm -f data/site-$k/ring-test.safetensors
done
chmod -R a+rwX data  # so that only the deployment keeps a site from writing there
settings='--set algorithm.name=md-gan --set algorithm.batch_size=8 --set run.threads=1 --set run.evaluate_every=0 --set run.checkpoint_every=20'
policy='--trust-server --threads 1'

compose() {
  printf '[storage]\ndriver = "overlay"\ngraphroot = "%s/images"\nrunroot = "/run/images"\n' "$PWD" >storage.conf
  printf '[containers]\ncgroups = "disabled"\ndefault_ulimits = []\nlog_driver = "k8s-file"
[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\nruntime = "crun"
[network]\nnetwork_backend = "netavark"\nnetwork_config_dir = "/run/networks"\n' >containers.conf
  export CONTAINERS_STORAGE_CONF=$PWD/storage.conf CONTAINERS_CONF=$PWD/containers.conf DISABLE_HC_SYSTEMD=true
  export DOCKER_HOST=unix:///run/podman.sock COMPOSE_PROJECT_NAME=trial
  tar -C "$system" --one-file-system --exclude={./opt/*,./var/cache/apt,./var/lib/apt,./var/lib/dpkg,./usr/share,./usr/lib/*/gconv,./usr/lib/python3*} -c . |
    podman import --quiet - base
  podman build --quiet --layers=false --build-arg BASE=localhost/base -t agon -f "$bundle/deploy/Containerfile" "$bundle"
  podman system service --time 0 $DOCKER_HOST &
  wait_until test -S /run/podman.sock

  cp "$bundle/deploy/compose.yaml" .
  printf 'SERVER_OPTIONS=%s --iterations 40\nSITE_OPTIONS=%s\n' "$settings" "$policy" >.env
  install -d -o 10001 -g 10001 -m 700 state/{server,site-1,site-2,site-3}
  chown 10001 keys/*.crt keys/{server,site-?}.key
  on_failure 'docker-compose logs --no-color --tail 20'
  docker-compose up --detach server site-1 site-2
  wait_until podman healthcheck run trial_server_1
  wait_until podman healthcheck run trial_site-1_1
  podman exec trial_site-1_1 bash -exc '
    [ "$(id -u)" = 10001 ]
    grep -q "^CapBnd:.0*$" /proc/self/status
    grep -q "^NoNewPrivs:.1" /proc/self/status
    [ "$(echo /run/secrets/*.key)" = /run/secrets/site-1.key ]
    for folder in / /data; do findmnt -no OPTIONS $folder | grep -q ^ro,; done
    if getent hosts site-2; then exit 1; fi' 2>isolation.log || { cat isolation.log; return 1; }
  wait_until sh -c "podman exec trial_server_1 agon status run | grep site-1"
  timeout 60 podman stop trial_site-2_1  # It would be killed only after five minutes.
  docker-compose up --detach
  [ "$(podman wait trial_{server,site-1,site-2,site-3}_1 | sort -u)" = 0 ]
  ls state/server/run/generator.safetensors state/site-{1,2,3}/site/*/generator.safetensors
}

units() {
  mkdir -p os/{usr,etc/{agon/{a,b},systemd/system/service.d}}
  ln -s usr/{bin,sbin,lib,lib64} os/
  cp /etc/os-release os/etc/
  systemd-id128 new >os/etc/machine-id
  systemd-sysusers --root "$PWD/os" --inline 'u root 0' 'u agon -' 2>/dev/null
  cp "$bundle"/deploy/*.service os/etc/systemd/system/
  printf '[Service]\nRestartSec=0.2\n' >os/etc/systemd/system/service.d/fast.conf
  for pair in a:server b:site-1; do
    cp keys/ca.crt "os/etc/agon/${pair%:*}/"
    for kind in crt key; do cp -p "keys/${pair#*:}.$kind" "os/etc/agon/${pair%:*}/tls.$kind"; done
  done
  serve_for() { echo "OPTIONS=--listen 127.0.0.1:7000 --sites 1 --metrics 9464 $settings --iterations $1" >os/etc/agon/a/options; }
  serve_for 100000
  join_with() { echo "OPTIONS=127.0.0.1:7000 --name site-1 --data /srv/images $policy $*" >os/etc/agon/b/options; }

  SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 systemd-nspawn --quiet --register no --keep-unit --private-network --console pipe --directory os \
    --bind-ro /usr --bind-ro "$bundle:/opt/agon" --bind "$PWD/data/site-1:/srv/images" \
    /usr/lib/systemd/systemd --unit basic.target &>boot.log &
  local nspawn=$! server=agon-server@a site=agon-site@b run=os/var/lib/private/agon-server/a/run
  inside() { nsenter --all --target "$(pgrep -P $nspawn -x systemd)" "$@"; }
  on_failure 'cat boot.log; inside journalctl --no-pager -n 60'
  wait_until inside systemctl is-active basic.target
  for unit in $server $site; do
    [ -z "$(inside systemd-analyze verify --man=no "$unit.service" 2>&1 | tee >(cat >&2))" ]
    inside systemd-analyze security --offline true --threshold 15 "$unit.service" | tail -n 1
  done

  starts() { [ "$(grep -c '"event":"training"' $run/audit.jsonl)" -ge "$1" ]; }
  have_ended() { [ "$(inside systemctl show --value -p ActiveState $server $site | sort -u | xargs)" = inactive ]; }
  inside systemctl start $server
  wait_until inside bash -c ': </dev/tcp/127.0.0.1/7000'
  join_with --check
  inside systemctl start --wait $site
  join_with --metrics 9465
  inside systemctl start $site
  wait_until test -e $run/summary.json
  inside findmnt --task "$(inside systemctl show --value -p MainPID $site)" -no OPTIONS /srv/images | grep -q ^ro,
  inside systemctl kill --signal KILL $server
  wait_until starts 2
  inside systemctl stop $server
  grep -q '"event":"finished"' $run/audit.jsonl  # It has stopped cleanly.
  local iterations=$(($(grep -om 1 '"iterations": *[0-9]*' $run/summary.json | tr -dc 0-9) + 20))
  serve_for $iterations
  inside systemctl start $server  # The site has been waiting.
  wait_until have_ended
  grep -q "\"iteration\":$iterations," $run/audit.jsonl
  ls os/var/lib/agon/b/*/generator.safetensors
  inside systemctl start $server $site  # as after a reboot
  have_ended

  rm os/var/lib/agon/b/finished
  join_with --unknown
  inside systemctl start $site || true
  wait_until inside systemctl is-failed $site
  [ "$(inside systemctl show --value -p NRestarts $site)" = 0 ]
}

for part in ${3:-compose units}; do
  ($part; echo "$part: passed after $SECONDS s") &
  parts+=($!)
done
status=0
for part in "${parts[@]}"; do wait "$part" || status=1; done
exit $status
