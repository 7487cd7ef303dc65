#!/bin/bash
# The command `driver` of the sessions. Runs the CSI driver with what its chart would give it.
set -eu

# A key that the store has accepted when an image was recorded still counts.
cat >/run/driver.json <<END
{
  "name": "ossc",
  "kubeletDir": "/run/kubelet",
  "folder": "/srv/models",
  "credentialsDir": "/run/credentials",
  "config": {"observe": false},
  "env": {"OSS_ENDPOINT": "$OSS_ENDPOINT", "OSS_REGION": "$OSS_REGION"},
  "endpoints": ["$OSS_ENDPOINT"],
  "keyGraceHours": 1000000
}
END

mkdir -p /srv/models
read -ra variables <<<"$DRIVER"
exec env -i PATH="$PATH" "${variables[@]}" ossc-agent csi node --settings /run/driver.json
