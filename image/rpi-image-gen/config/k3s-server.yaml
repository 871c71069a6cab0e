# An A/B image for a Raspberry Pi 5. A new slot becomes permanent only after k3s-server-health.service has passed.
#
#   rpi-image-gen build -S image/rpi-image-gen -c k3s-server.yaml
include:
  file: trixie-minbase-ab.yaml

device:
  layer: rpi5

image:
  name: k3s-server

layer:
  server: k3s-server
