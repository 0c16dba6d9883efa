"""The shop in Celery: celery --app tasks worker --concurrency 2"""

import shop
from celery import Celery

import dwcp

app = Celery(task_acks_late=True, task_reject_on_worker_lost=True)
sell = app.task(shop.sell, autoretry_for=[dwcp.DWCPError], retry_backoff=True)
