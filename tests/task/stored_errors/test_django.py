"""Django's validation errors and lazy texts read the same after they were stored, in every language."""

from decimal import Decimal
from types import SimpleNamespace

import pytest
from django import forms
from django.core import validators as v
from django.core.exceptions import ValidationError
from django.utils import translation as t
from django.utils.functional import lazy, lazystr
from django.utils.safestring import mark_safe
from django.utils.text import capfirst, format_lazy

from tests.integrations.django_project import configure
from tests.task.stored_errors.journal import raised_by, rebuilt, stored

pytestmark = pytest.mark.server


@pytest.fixture(scope="module", autouse=True)
def _django():
    configure()


def clean_form(data):
    class Person(forms.Form):
        name = forms.CharField(max_length=1)
        town = forms.CharField(min_length=5)
        age = forms.IntegerField()

    raise ValidationError(Person(data).errors.as_data())


REFUSALS = {
    "max length": (v.MaxLengthValidator(3), "Adelheid"),
    "max length of one": (v.MaxLengthValidator(1), "Ana"),
    "min length": (v.MinLengthValidator(5), "Ana"),
    "digits": (v.DecimalValidator(2, 1), Decimal("123.4")),
    "decimal places": (v.DecimalValidator(5, 1), Decimal("1.23")),
    "whole digits": (v.DecimalValidator(4, 2), Decimal("123.4")),
    "not a number": (v.DecimalValidator(4, 2), Decimal("NaN")),
    "max value": (v.MaxValueValidator(1), 2),
    "min value": (v.MinValueValidator(1), 0),
    "step": (v.StepValueValidator(2), 3),
    "step with offset": (v.StepValueValidator(2, offset=1), 4),
    "regex": (v.RegexValidator("a"), "b"),
    "url": (v.URLValidator(), "b"),
    "domain": (v.validate_domain_name, "-"),
    "email": (v.validate_email, "b"),
    "integer": (v.validate_integer, "b"),
    "integers": (v.validate_comma_separated_integer_list, "b"),
    "slug": (v.validate_slug, "?"),
    "unicode slug": (v.validate_unicode_slug, "?"),
    "ipv4": (v.validate_ipv4_address, "b"),
    "ipv6": (v.validate_ipv6_address, "b"),
    "ip": (v.validate_ipv46_address, "b"),
    "extension": (v.FileExtensionValidator(["pdf"]), SimpleNamespace(name="a.txt")),
    "null": (v.ProhibitNullCharactersValidator(), "\0"),
    "form": (clean_form, {"name": "Ana", "town": "Ulm"}),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_a_validation_error_keeps_its_messages(name):
    error = raised_by(*REFUSALS[name])
    again = rebuilt(error)
    assert type(again) is ValidationError
    for language in ("en", "de"):
        with t.override(language):
            assert (again.messages, str(again)) == (error.messages, str(error))


TEXTS = {
    "gettext": (t.gettext_lazy("Enter a number."), str),
    "pgettext": (t.pgettext_lazy("alt. month", "March"), str),
    "fixed number": (t.ngettext_lazy("%(num)d day", "%(num)d days", 2), str),
    "named number": (t.ngettext_lazy("%(num)d day", "%(num)d days", "num"), lambda text: text % {"num": 2}),
    "positional number": (t.ngettext_lazy("%d box", "%d boxes"), lambda text: (text % 1, text % 2)),
    "context and number": (
        t.npgettext_lazy("shop", "{n} box", "{n} boxes", "n"),
        lambda text: text.format(n=2),
    ),
    "format": (format_lazy("{}: {why}", 1, why=lazystr("plain")), str),
    "lazystr": (lazystr("plain"), str),
    "keep_lazy": (capfirst(lazystr("plain")), str),
    "safe": (mark_safe(lazystr("<b>")), lambda text: text.__html__()),  # noqa: S308
    "number": (lazy(lambda: 2, int)(), lambda number: number + 1),
}


@pytest.mark.parametrize("name", TEXTS)
def test_a_lazy_text_reads_the_same(name):
    text, show = TEXTS[name]
    [again] = rebuilt(ValueError(text)).args
    for language in ("en", "de"):
        with t.override(language):
            assert show(again) == show(text)


def test_a_credential_in_a_lazy_text_is_not_stored():
    for text in (
        format_lazy("postgres://ana:{}@db/shop", "planted-4711"),
        t.gettext_lazy("postgres://ana:planted-4711@db/shop"),
    ):
        assert b"planted-4711" not in stored(ValueError(text))
