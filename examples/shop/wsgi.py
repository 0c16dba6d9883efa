"""The shop in Flask: gunicorn --preload --workers 2 wsgi:app"""

import shop
from flask import Flask

app = Flask(__name__)
app.put("/orders/<order>")(shop.sell)
