from django.contrib import admin
from django.contrib.staticfiles.urls import staticfiles_urlpatterns
from django.urls import path
from shop import views

urlpatterns = [
    path("", views.index, name="index"),
    path("orders/", views.place_order),
    path("admin/", admin.site.urls),
    *staticfiles_urlpatterns(),
]
