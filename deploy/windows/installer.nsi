; The installer for one user, which needs no administrator. build.py defines VERSION, FILES and OUTPUT.

Target amd64-unicode
RequestExecutionLevel user
ManifestDPIAware true
SetCompressor zlib

Name "Trimaran"
OutFile "${OUTPUT}"
InstallDir "$LOCALAPPDATA\Programs\Trimaran"
BrandingText "Trimaran ${VERSION} (experimental on Windows)"

!include LogicLib.nsh
!include MUI2.nsh

!define UNINSTALL_KEY "Software\Microsoft\Windows\CurrentVersion\Uninstall\Trimaran"
!define OPEN_WEB_UI "-X utf8 -m trimaran ui"

!define MUI_ICON "${FILES}/python/trimaran.ico"
!define MUI_UNICON "${MUI_ICON}"
!define MUI_WELCOMEPAGE_TITLE "Install Trimaran ${VERSION}"
!define MUI_WELCOMEPAGE_TEXT "Trimaran shares and syncs files between the devices of a team.$\r$\n$\r$\n\
    On Windows it is experimental, and has been tested only under Wine. It is not known how it behaves with your \
    antivirus program, the firewall or sleep, or after a power failure. Keep another copy of your files.$\r$\n$\r$\n\
    It is installed for your account only. If it is running, it is stopped and then started again."
!define MUI_FINISHPAGE_RUN "$INSTDIR\python\pythonw.exe"
!define MUI_FINISHPAGE_RUN_PARAMETERS "${OPEN_WEB_UI}"
!define MUI_FINISHPAGE_RUN_TEXT "Open Trimaran"
!define MUI_UNCONFIRMPAGE_TEXT_TOP "This removes the program. Your files, your account and your history stay on this device."

!insertmacro MUI_PAGE_WELCOME
!insertmacro MUI_PAGE_INSTFILES
!insertmacro MUI_PAGE_FINISH
!insertmacro MUI_UNPAGE_CONFIRM
!insertmacro MUI_UNPAGE_INSTFILES
!insertmacro MUI_LANGUAGE English

; Runs a step of the setup_steps.py that is installed now, and leaves its exit code in $0.
!macro RunStep STEP
    ExecWait '"$INSTDIR\python\pythonw.exe" -X utf8 "$INSTDIR\python\setup_steps.py" ${STEP}' $0
!macroend

; Deletes only the program's own directories, in case the user has chosen a directory that has other files.
!macro RemoveProgram
    ClearErrors
    RMDir /r "$INSTDIR\python"
    RMDir /r "$INSTDIR\bin"
    RMDir /r "$INSTDIR\licenses"
    ${If} ${Errors}
        SetErrorLevel 2
        Abort "Another program is using files in $INSTDIR. Close it, and run the installer again."
    ${EndIf}
!macroend

Section
    SetOutPath "$INSTDIR"
    ; The uninstaller is written first and deleted last, so it marks even an interrupted installation.
    ${If} ${FileExists} "$INSTDIR\uninstall.exe"
        DetailPrint "Stopping Trimaran..."
        !insertmacro RunStep stop
        !insertmacro RemoveProgram
    ${ElseIf} ${FileExists} "$INSTDIR\python"
    ${OrIf} ${FileExists} "$INSTDIR\bin"
    ${OrIf} ${FileExists} "$INSTDIR\licenses"
        SetErrorLevel 2
        Abort "$INSTDIR has other files. Choose an empty directory."
    ${EndIf}
    WriteUninstaller "$INSTDIR\uninstall.exe"
    File /r "${FILES}/*"

    CreateShortcut "$SMPROGRAMS\Trimaran.lnk" "$INSTDIR\python\pythonw.exe" "${OPEN_WEB_UI}" "$INSTDIR\python\trimaran.ico"
    WriteRegStr HKCU "${UNINSTALL_KEY}" DisplayName "Trimaran (experimental)"
    WriteRegStr HKCU "${UNINSTALL_KEY}" DisplayVersion "${VERSION}"
    WriteRegStr HKCU "${UNINSTALL_KEY}" DisplayIcon "$INSTDIR\python\trimaran.ico"
    WriteRegStr HKCU "${UNINSTALL_KEY}" InstallLocation "$INSTDIR"
    WriteRegStr HKCU "${UNINSTALL_KEY}" UninstallString '"$INSTDIR\uninstall.exe"'
    WriteRegStr HKCU "${UNINSTALL_KEY}" QuietUninstallString '"$INSTDIR\uninstall.exe" /S'
    WriteRegDWORD HKCU "${UNINSTALL_KEY}" NoModify 1
    WriteRegDWORD HKCU "${UNINSTALL_KEY}" NoRepair 1

    DetailPrint "Adding the command, and resuming sync..."
    !insertmacro RunStep install
    ${If} $0 != 0
        SetErrorLevel 2
        Abort "Trimaran is installed, but did not start. In a terminal, run: $INSTDIR\bin\trimaran start"
    ${EndIf}
    SendMessage ${HWND_BROADCAST} ${WM_SETTINGCHANGE} 0 "STR:Environment" /TIMEOUT=2000
SectionEnd

Section Uninstall
    !insertmacro RunStep uninstall
    !insertmacro RemoveProgram
    Delete "$SMPROGRAMS\Trimaran.lnk"
    DeleteRegKey HKCU "${UNINSTALL_KEY}"
    Delete "$INSTDIR\uninstall.exe"
    RMDir "$INSTDIR"
    SendMessage ${HWND_BROADCAST} ${WM_SETTINGCHANGE} 0 "STR:Environment" /TIMEOUT=2000
SectionEnd
