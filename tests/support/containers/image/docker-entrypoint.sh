#!/bin/bash
# Stands in for the stock image's entry point. `dispatch` runs the recorded command.
printf '%q ' exec env "MYSQL_ROOT_PASSWORD=${MYSQL_ROOT_PASSWORD-}" start-mysqld "${@:2}" > /run/handover
