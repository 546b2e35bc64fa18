"""The export for spreadsheets, and the plain CSV that stays as it is."""

import codecs
import csv
import io

import pytest

from flowfabric.client.spreadsheets import json_cell, row, text_cell
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.instants import shown_time

HEADER = (
    "execution_id,kind,public_state,idempotency_key,tags,created_at,completed_at,attempts,running_steps,"
    "progress_pct,progress_message,failure_reason,failure_category,cancellation_reason,duplicate,input,"
    "input_base64,result,result_base64\r\n"
)


@pytest.fixture
async def run(client, engine):
    body = {"kind": "grüße", "input": -4.5, "idempotency_key": "0047", "tags": {"city": "東京"}}
    execution_id = (await client.post("/v1/runs", json=body)).json()["execution_id"]
    await client.post(f"/v1/runs/{execution_id}/cancel", json={"reason": '=1,"a"\nb'})
    return await engine.execute(ReadRunArgs(execution_id=execution_id))


async def test_csv_has_timestamps_and_no_byte_order_mark(client, run):
    assert (await client.get("/v1/view/export?format=csv")).content.decode() == (
        f'{HEADER}{run.execution_id},grüße,cancelled,0047,"{{""city"":""東京""}}",{run.created_at},'
        f'{run.completed_at},0,[],,,,,"\'=1,""a""\nb",false,\'-4.5,,null,\r\n'
    )


@pytest.mark.parametrize("path", ["/v1/view/export", "/ui/export"])
async def test_a_spreadsheet_has_iso_times_and_a_byte_order_mark(client, run, path):
    response = await client.get(f"{path}?format=spreadsheet")
    created, completed = (shown_time(at).replace(" ", "T") for at in (run.created_at, run.completed_at))
    assert response.headers["content-disposition"] == 'attachment; filename="runs.csv"'
    assert response.content.startswith(codecs.BOM_UTF8)
    assert response.content.decode("utf-8-sig") == (
        f'{HEADER}{run.execution_id},grüße,cancelled,\'0047,"{{""city"":""東京""}}",{created},'
        f'{completed},0,[],,,,,"\'=1,""a""\nb",false,-4.5,,null,\r\n'
    )


async def test_a_run_that_has_not_ended_has_no_end_time(client):
    await client.post("/v1/runs", json={"kind": "k"})
    [line] = csv.DictReader(io.StringIO((await client.get("/v1/view/export?format=spreadsheet")).text))
    assert line["completed_at"] == ""


def test_text_that_a_spreadsheet_would_evaluate_or_convert_is_marked():
    formulas = ["=A1", "+1", "-2+3", "@SUM(1)", "\t=1", "\r=1", "\n=1", "  =1", "\uff1d1"]
    numbers = ["007", "123456789012", "9" * 20, "12E5", "1.10", "1,250", " 7", "50%", "$5", "(5)", "TRUE"]
    dates = ["1-2", "1/2", "2027-01-02", "2027-01-02T09:30:00", "9:30 pm", "MAR1", "1-Sep"]
    for text in formulas + numbers + dates:
        assert text_cell(text) == f"'{text}"


def test_other_text_is_unchanged():
    texts = [
        "",
        "0",
        "4711",
        "order-4711",
        "3 tries failed",
        "a;b",
        "list:\n- one\n- two",
        "marketing",
        "may",
    ]
    assert list(map(text_cell, texts)) == texts


def test_no_formula_appears_where_the_semicolon_separates_cells():
    line = row([text_cell(text) for text in ("a", 'b;=1+1;"@A1', "c\n=SUM(1)\r-cmd|x!y")]).decode()
    cells = [cell for cells in csv.reader(io.StringIO(line, newline=""), delimiter=";") for cell in cells]
    assert len(cells) > 3
    assert [cell for cell in cells if cell.lstrip('" ').startswith(tuple("=+-@"))] == []


def test_a_json_number_is_marked_only_if_it_would_lose_digits():
    kept, marked = ["-1", "1.10", "123456789012345", "0.00000000000000001", "1e-7"], ["-" + "9" * 16, "1e400"]
    assert list(map(json_cell, kept + marked)) == kept + [f"'{text}" for text in marked]


@pytest.mark.parametrize("text", ["x" * 40_000, "x" + "😀" * 20_000, "x" + ";=" * 15_000], ids=len)
def test_a_cell_fits_into_excel(text):
    cell = text_cell(text)
    assert len(cell.encode("utf-16-le")) // 2 < 32_767
    assert (cell[:2], "shortened" in cell) == (text[:2], True)
