# Builds the wheel and the Windows installer for the other workflows, and tests the installer on real Windows.
# After editing this file, check it with actionlint.
name: Build

on: workflow_call

permissions:
  contents: read

jobs:
  build:
    name: Wheel and installer
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: pipx install uv==0.14.1
      - run: sudo apt-get update && sudo apt-get install -y nsis
      - run: make installer
      - run: .venv/bin/python -m hatchling build --target wheel
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist

  windows:
    name: NTFS (Windows)
    needs: build
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: dist
      - name: Install
        run: exit (Start-Process -Wait -PassThru -FilePath (Get-Item dist/*.exe) -ArgumentList /S).ExitCode
      - name: Test the rules of NTFS
        run: '& "$env:LOCALAPPDATA/Programs/Trimaran/python/python.exe" -X utf8 -m unittest discover -v tests/windows/ntfs'
      - name: Start, upgrade and uninstall
        run: |
          $PSNativeCommandUseErrorActionPreference = $true
          $installation = "$env:LOCALAPPDATA/Programs/Trimaran"
          & "$installation/bin/trimaran.exe" start --name ci --at-login
          # -Wait would also wait for the daemon that the installer restarts.
          $upgrade = Start-Process -PassThru -FilePath (Get-Item dist/*.exe) -ArgumentList /S
          $upgrade.WaitForExit()
          if ($upgrade.ExitCode) { throw "The upgrade has failed." }
          & "$installation/bin/trimaran.exe" group create crew
          Start-Process -Wait -FilePath "$installation/uninstall.exe" -ArgumentList /S
          if (Test-Path $installation) { throw "The program is still installed." }
