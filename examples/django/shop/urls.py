from django.urls import path

from . import views

urlpatterns = [
    path("orders/<int:order_id>", views.show),
    path("orders/<int:order_id>/pay", views.pay),
]
