apiVersion: v2
name: notes
description: An app with a generated password and a claim, which K3s' Helm controller installs
version: 1.0.0
