"""Test files may spell names, labels and numbers differently from the training file."""

import pytest

from fedsim import InputError
from fedsim.data.files import Csv
from fedsim.data.source import LoadContext


def held_out(folder, text):
    (folder / "train.csv").write_text("pay,code,y\n1.5,01,no\n2.5,A,yes\n3.5,B,no\n")
    (folder / "test.csv").write_text(text)
    return Csv(file="train.csv", test_file="test.csv", label="y").load(LoadContext(folder)).held_out


@pytest.mark.parametrize(
    "text",
    [
        "PAY,Code,Y\n3426.63,01,yes\n1250,01,no\n",
        'pay,code,y\n"3,426.63",01,yes\n"1,250",01,no\n',
        "pay;code;y\n3.426,63;01;yes\n1.250;01;no\n",
        "|1x3 Cross validator\npay,code,y\n3426.63,01,yes.\n1250,01,no.\n",
    ],
)
def test_unambiguous_spellings_are_read(text, tmp_path):
    """Letter case, separators of thousands and final full stops do not change the records."""
    records = held_out(tmp_path, text)
    assert records.features.tolist() == [[3426.63, 1, 0, 0], [1250, 1, 0, 0]]
    assert records.labels.tolist() == [1, 0]


@pytest.mark.parametrize(
    "text",
    [
        "PAY,Pay,code,y\n1,2,A,no\n3,4,B,no\n",
        'pay,code,y\n"1,250",A,no\n7,B,no\n',
        "pay;code;y\n3.426,63;A;no\n1,250.5;B;no\n",
    ],
)
def test_ambiguous_spellings_are_rejected(text, tmp_path):
    """Two candidates for a column are an error, as are numbers with two possible values."""
    with pytest.raises(InputError, match=r"data\.test_file"):
        held_out(tmp_path, text)
