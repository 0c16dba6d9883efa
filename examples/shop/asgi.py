"""The shop in FastAPI: uvicorn --workers 2 asgi:app"""

import shop
from fastapi import FastAPI

app = FastAPI()
app.put("/orders/{order}")(shop.sell)  # FastAPI calls a plain function on a thread
