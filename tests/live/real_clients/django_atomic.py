"""Django's nested atomic(). The outer block sends no BEGIN, so each transaction starts with the inner SAVEPOINT."""

import os
import sys
import time

import django
import pymysql
from django.conf import settings
from django.db import connection, transaction

pymysql.install_as_MySQLdb()
login = {"HOST": "127.0.0.1", "PORT": int(sys.argv[1]), "USER": "app", "PASSWORD": "app-secret", "NAME": "app"}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.mysql", **login}})
django.setup()


class Undo(Exception):
    pass


def insert(n):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO writes (client, n) VALUES ('django', %s)", [n])


def inner_block(n, undo):
    try:
        with transaction.atomic():
            time.sleep(0.06)
            insert(-n if undo else n)
            if undo:
                raise Undo
    except Undo:
        pass


n = 0
while not os.path.exists("stop"):
    n += 1
    # One block commits and one rolls back. They take turns at being the first.
    with transaction.atomic():
        inner_block(n, undo=n % 2 == 0)
        inner_block(n, undo=n % 2 == 1)
    time.sleep(0.01)
print("acknowledged", n)
