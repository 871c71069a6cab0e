apiVersion: v2
name: shop
description: The app that the event `undelete` deletes and brings back
version: 1.0.0
