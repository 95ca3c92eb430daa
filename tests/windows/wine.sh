#!/usr/bin/env bash
# Install this checkout into Python for Windows, and run a command of that environment under Wine:
#   tests/windows/wine.sh python -P -m pytest tests/windows
#   tests/windows/wine.sh fedsim run quickstart
# The first call builds the environment in .wine, or in the folder WINE_ENV. Several checkouts can use it in turn.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
place=$(realpath -m "${WINE_ENV:-$root/.wine}")
version=$(<"$root/.python-version")
python=$place/python venv=$place/venv
PATH=$PATH:/usr/lib/wine:$root/.venv/bin

for program in wine64 wineserver ld micromamba uv; do
  command -v $program > /dev/null && continue
  echo "$program is missing. The tests for Windows need Linux on x86-64, 2 GB of disk space, micromamba, uv and Wine:" >&2
  echo "  apt-get install --no-install-recommends wine wine64 binutils" >&2
  exit 1
done

on_windows() { echo "Z:${1//\//\\}"; }
# Under Wine, Python cannot start if its output is a file of Linux.
windows() { wine64 "$@" < /dev/null 2>&1 | cat; }

export WINEPREFIX=$place/prefix WINEDEBUG=-all LC_ALL=C.UTF-8 OMP_NUM_THREADS=1
# Wine neither downloads Mono and Gecko nor starts a debugger. It uses Microsoft's C library, which comes with Python.
export WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe,winemenubuilder.exe=;ucrtbase=n,b"
export WINEPATH="$(on_windows "$venv/Scripts");$(on_windows "$python");$(on_windows "$python/Library/bin")"
# Wine 8 lacks GetNumaNodeProcessorMaskEx, which torch's OpenMP would call.
export KMP_AFFINITY=disabled
unset PYTHONDONTWRITEBYTECODE PYTHONPATH PYTHONUTF8 PYTHONIOENCODING DISPLAY
# This only ends the processes of WINEPREFIX.
trap 'wineserver -k || true' EXIT

if [[ ! -e $place/created ]]; then
  echo "Installing Python for Windows into $place (a few minutes)..."
  mkdir -p "$WINEPREFIX"
  micromamba create --yes --quiet --prefix "$python" --platform win-64 --override-channels --channel conda-forge "python=$version"
  # These are pip's folders for Linux, and `lib` collides with `Lib`.
  rm -rf "${python:?}/lib" "${python:?}/bin"
  windows wineboot --init
  windows winecfg -v win10

  # Wine 8 also lacks VariantToString (for `platform`), CopyFile2 (for `shutil`) and ProcessPrng (for Rust's wheels).
  rm "$python/DLLs/_wmi.pyd"
  echo 'import _winapi; vars(_winapi).pop("CopyFile2", None)' > "$python/Lib/sitecustomize.py"
  random=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
  printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' > "$place/random.def"
  [[ -e $random ]] || ld -m i386pep --shared -e 0 -o "$random" "$place/random.def"

  windows "$python/python.exe" -m venv --without-pip "$(on_windows "$venv")"
  touch "$place/created"
fi
uv pip install --quiet --python-version "$version" --python-platform windows --only-binary :all: \
  --target "$venv/Lib/site-packages" --constraints "$root/constraints.txt" --requirements "$root/pyproject.toml" \
  --extra dp --extra tune pip hatchling pytest pytest-timeout hypothesis jsonschema

# The checkout becomes drive W. On drive Z, which is Linux's root, fedsim would find /proc.
ln -sfn "$root" "$WINEPREFIX/dosdevices/w:"
cd "$root"
windows python -m pip install --quiet --no-index --no-build-isolation --no-compile .
windows "$@"
