# shellcheck shell=bash
# Lets one machine play all hosts of the guides. test_docs_examples.py sources it in a private mount namespace.
# $1: the installed keelfs program.

# The guides and the mount helper's installation write to these directories, so they get copies that end with the namespace.
# Runs a command, and shows its output only if it fails.
quietly() {
  local output
  output=$("$@" 2>&1) || { echo "$output"; return 1; }
}

mkdir copies
mount -t tmpfs none copies
for directory in /etc "$(realpath /sbin)"; do
  cp -a "$directory" copies/
  mount --bind "copies/${directory##*/}" "$directory"
done
rm -f /sbin/*mount*.keelfs
quietly "$1" client install-mount-helper --force  # --force: the checkout may be a user's

ssh() (
  if [ "$1" = -n ]; then shift; fi
  shift
  eval "$*"
)

scp() {  # -q FILE... HOST:PATH
  local file target=${!#}
  target=${target#*:}
  for file in "${@:2:$#-2}"; do
    [ "$file" -ef "$target/${file##*/}" ] || cp "$file" "$target"
  done
}

chown() { test -e "$2"; }   # there is no user keelfs
chattr() { test -d "$2"; }  # pytest could not remove an immutable directory

systemctl() {
  local unit=${!#}
  case "$*" in
    daemon-reload) ;;
    "start /"*) quietly mount "$unit" ;;
    "restart /"*) quietly umount "$unit" && quietly mount "$unit" ;;
    "start keelfs-meta@"* | "enable "*"--now keelfs-meta@"*) quietly keelfs server -d --data "/var/lib/keelfs/${unit#*@}" ;;
    "stop keelfs-meta@"* | "disable "*"--now keelfs-meta@"*) quietly keelfs down "/var/lib/keelfs/${unit#*@}" ;;
    *) echo "hosts_guides.sh has no stand-in for: systemctl $*" >&2; return 1 ;;
  esac
}
