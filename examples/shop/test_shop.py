"""The shop's tests. Run pytest in this folder."""

import pytest
import shop

pytestmark = pytest.mark.usefixtures("dwcp_cluster")


def test_the_price_can_be_configured():
    shop.client.put("config/price", "7")
    shop.config.catch_up()
    assert shop.sell("apples") == {"invoice": 1, "price": 7}


def test_a_repeated_order_counts_once():
    assert shop.sell("pears") == shop.sell("pears")
    assert shop.client.doc("sales").view() == {"pears": {"invoice": 1, "price": 10}}


def test_selling_goes_on_after_the_sales_are_deleted():
    shop.sell("pears")
    shop.client.delete_document("sales")
    assert shop.sell("plums") == {"invoice": 2, "price": 10}
