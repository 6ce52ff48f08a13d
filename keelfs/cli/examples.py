"""The examples of `--help`, the reference and the man pages. A test parses each one with its command."""

from __future__ import annotations

from typing import Final

LINES: Final = """\
keelfs up ./keel ./mnt
keelfs up -d --nodes 3 ./keel ./mnt
keelfs down ./keel
keelfs format keel://meta1/main --store s3://lab-data
keelfs mount -d keel://meta1,meta2,meta3/main /mnt/keel
keelfs mount -d keel://meta1/main/models /mnt/models -o ro --cache-size 200GiB
keelfs umount /mnt/keel
keelfs status keel://meta1
keelfs manual concepts/quotas
keelfs file info /mnt/keel/results.csv
keelfs file summary /mnt/keel/projects --depth 2
keelfs file recall /mnt/keel/archive/2024
keelfs file clone /mnt/keel/dataset /mnt/keel/experiment
keelfs file remove /mnt/keel/scratch/old-run
keelfs trash list /mnt/keel/alice
keelfs trash restore /mnt/keel/alice thesis.tex
keelfs snapshot create /mnt/keel/dataset v1
keelfs snapshot list /mnt/keel/dataset
keelfs snapshot diff /mnt/keel/dataset v1 v2
keelfs snapshot delete /mnt/keel/dataset v1
keelfs snapshot hold /mnt/keel/dataset v1 training
keelfs snapshot release /mnt/keel/dataset v1 training
keelfs snapshot schedule /mnt/keel/home --hourly 24 --daily 7
keelfs snapshot restore /mnt/keel/dataset v1 labels.csv
keelfs find /mnt/keel --larger 1GiB --unused 90d
keelfs usage /mnt/keel --by group
keelfs watch /mnt/keel/projects
keelfs watch /mnt/keel/projects/train.yaml --since 2d --user bob
keelfs warmup /mnt/keel/models/speech --pin
keelfs import s3://old-data/images /mnt/keel/images
keelfs export /mnt/keel/results s3://published/results
keelfs volume list keel://meta1
keelfs volume show keel://meta1/main
keelfs volume set keel://meta1/main --capacity 100TiB --trash-days 7
keelfs volume move keel://meta1/scratch --group 2
keelfs volume destroy keel://meta1/trial
keelfs volume attach scratch /mnt/keel/scratch
keelfs volume detach /mnt/keel/scratch
keelfs volume junctions /mnt/keel
keelfs volume key create main.key
keelfs volume key enable keel://meta1/main --key-file main.key --reencrypt
keelfs volume key rotate keel://meta1/main --key-file main.key
keelfs volume dump keel://meta1/main main.dump
keelfs volume dump --verify main.dump
keelfs volume dumps keel://meta1/main
keelfs volume load main.dump keel://meta1/copy
keelfs volume release keel://meta1/main
keelfs volume claim keel://meta1/main
keelfs claim list keel://meta1 --namespace training
keelfs claim manifests keel://meta1 --namespace training --grant
keelfs quota set /mnt/keel/projects/speech --bytes 10TiB --inodes 5M
keelfs quota set /mnt/keel --user alice --bytes 500GiB
keelfs quota unset /mnt/keel --user alice
keelfs quota get /mnt/keel/projects/speech
keelfs quota list /mnt/keel
keelfs quota check keel://meta1/main
keelfs policy set /mnt/keel/scratch remove unused=30d --dry-run
keelfs policy show /mnt/keel/scratch
keelfs policy list /mnt/keel
keelfs policy remove /mnt/keel/scratch
keelfs policy run /mnt/keel/scratch
keelfs policy expiring /mnt/keel/scratch --user alice
keelfs grant add laptop keel://meta1/main/alice --as 1000:1000
keelfs grant add monitor keel://meta1 --role operator
keelfs grant list keel://meta1
keelfs grant show laptop keel://meta1
keelfs grant revoke laptop keel://meta1
keelfs token create keel://meta1/main/dataset --mode read-only --out job.token
keelfs token revoke job.token keel://meta1
keelfs token login keel://meta1
keelfs token show job.token
keelfs server --data ./n1
keelfs cluster init --data ./n1 --name n1 --listen meta1:7420 --certs ./ca
keelfs cluster add keel://meta1 --data ./n2 --name n2 --listen meta2:7420 --certs ./ca
keelfs cluster promote n2 keel://meta1
keelfs cluster remove n3 keel://meta1
keelfs cluster transfer keel://meta1 --to n2
keelfs cluster reconnect keel://meta1,meta2,meta3
keelfs cluster finalize keel://meta1
keelfs cluster group add keel://meta1
keelfs cluster group list keel://meta1
keelfs cluster group set 2 keel://meta1 --nodes n3,n4,n5
keelfs cluster group drain 2 keel://meta1
keelfs cluster dashboard keel://meta1
keelfs cluster certs make ./ca --nodes n1 --host meta1 --clients admin,mounts
keelfs cluster certs init ./ca
keelfs cluster certs node n2 --host meta2 --dir ./ca
keelfs cluster certs client laptop --dir ./ca
keelfs cluster certs renew ca/n1.crt ca/admin.crt
keelfs cluster certs add-ca ./ca
keelfs cluster certs reissue ./ca
keelfs cluster certs drop-ca ./ca
keelfs cluster certs show ./ca
keelfs cluster verify keel://meta1
keelfs cluster recover --data ./n1
keelfs cluster convert ./old --data ./new
keelfs cluster waive 48213 --data ./n1
keelfs backup setup keel://meta1 --store s3://lab-backups
keelfs backup run keel://meta1/main
keelfs backup list keel://meta1/main
keelfs backup verify keel://meta1
keelfs backup restore keel://meta1/main keel://meta1/copy
keelfs backup restore s3://lab-backups --data ./meta --recovery-key lab.key
keelfs backup delete keel://meta1/main 20261230T234133Z_1
keelfs mirror create --source keel://meta1 --data ./m1 --name m1 --listen mirror1:7420 --certs ./ca
keelfs mirror status keel://mirror1
keelfs mirror wait keel://mirror1 --timeout 10m
keelfs mirror store s3://mirror-data keel://mirror1
keelfs mirror copy keel://mirror1 --jobs 32
keelfs mirror list keel://meta1
keelfs mirror forget 3f2a9c1e keel://meta1
keelfs mirror proceed keel://meta1
keelfs mirror switchover keel://mirror1
keelfs mirror promote keel://mirror1
keelfs mirror missing keel://mirror1
keelfs mirror abandon keel://mirror1
keelfs mirror follow keel://mirror2 --source keel://mirror1
keelfs mirror lost keel://meta1
keelfs mirror demote --data ./n1
keelfs gateway s3 keel://meta1/main/buckets --keys keys.toml
keelfs gateway webdav keel://meta1/main/shared --keys keys.toml
keelfs csi controller --check-interval 10m
keelfs csi node --node worker1 --settings /settings/node.json
keelfs csi setup --volume main --store s3://lab-data
keelfs csi join keelfs-meta-0 --data /data/node --certs /certs --admin-secret /admin --record /cluster/id \
--backup-values /backup/values.json --recovery-key /recovery/recovery.key --site-values /site/values.json \
--other-sites /other-sites/sites --name-file /tmp/node-name
keelfs csi webhook --image registry.example.org/keelfs:0.6.0
keelfs csi mounter results dataset:ro
keelfs top keel://meta1 --sort written
keelfs doctor /mnt/keel
keelfs client profile /mnt/keel --by process
keelfs client log /mnt/keel --slower-than 100ms
keelfs client bench /mnt/keel
keelfs client upgrade /mnt/keel
keelfs client evict keel://meta1/main 42
keelfs client dismiss keel://meta1/main 42
keelfs client cache keel://meta1/main --cache-group gpus --cache-size 2TiB
keelfs client install-mount-helper
keelfs fsck keel://meta1/main
keelfs gc keel://meta1/main --delete
keelfs compact /mnt/keel/logs --dry-run
keelfs demo
""".splitlines()


def of(name: str) -> str:
    """Return the examples of a command, one on each line."""
    start = f"keelfs {name} "
    return "\n".join(line for line in LINES if f"{line} ".startswith(start))
