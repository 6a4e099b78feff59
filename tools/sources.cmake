# Lists the sources of tools/. The top-level CMakeLists.txt makes libraries of them.

set(AGON_SITES_SOURCES
    tools/app/sites/audit_log.cpp
    tools/app/sites/confirm_names.cpp
    tools/app/sites/join.cpp
    tools/app/sites/registration.cpp
    tools/app/sites/serve.cpp
    tools/app/sites/shared_settings.cpp
    tools/app/sites/site_policy.cpp)

set(AGON_RELEASE_SOURCES
    tools/app/release/audit.cpp
    tools/app/release/audit_data.cpp
    tools/app/release/audit_run.cpp
    tools/app/release/clearance.cpp
    tools/app/release/export_onnx.cpp
    tools/app/release/model_card.cpp
    tools/app/release/model_folder.cpp
    tools/app/release/release.cpp
    tools/app/release/verdicts.cpp)

set(AGON_REPORT_SOURCES
    tools/app/status/sites.cpp
    tools/app/status/status.cpp
    tools/app/status/status_monitor.cpp
    tools/report/chart.cpp
    tools/report/dashboard.cpp
    tools/report/html.cpp
    tools/report/record.cpp
    tools/report/report_page.cpp)
if(AGON_AUDIT)
  list(APPEND AGON_REPORT_SOURCES
       tools/report/audit/audit_page.cpp)
endif()

set(AGON_APP_SOURCES
    tools/app/admin_policy.cpp
    tools/app/costs.cpp
    tools/app/errors.cpp
    tools/app/format.cpp
    tools/app/outputs.cpp
    tools/app/sample/conditions.cpp
    tools/app/sample/evaluate.cpp
    tools/app/sample/latents.cpp
    tools/app/sample/sample.cpp
    tools/app/sample/sample_output.cpp
    tools/app/sample/samples.cpp
    tools/app/sample_files.cpp
    tools/app/shared_text.cpp
    tools/app/sources.cpp
    tools/app/train/progress.cpp
    tools/app/train/train.cpp)

set(AGON_COMMAND_SOURCES
    tools/agon/commands/check.cpp
    tools/agon/commands/command_line.cpp
    tools/agon/commands/data.cpp
    tools/agon/commands/extractor.cpp
    tools/agon/commands/generators.cpp
    tools/agon/commands/info.cpp
    tools/agon/commands/launch.cpp
    tools/agon/commands/layers.cpp
    tools/agon/commands/options.cpp
    tools/agon/commands/plan.cpp
    tools/agon/commands/presets.cpp
    tools/agon/commands/process.cpp
    tools/agon/commands/terminal.cpp
    tools/agon/commands/train.cpp)
if(AGON_AUDIT)
  list(APPEND AGON_COMMAND_SOURCES
       tools/agon/release/audit.cpp
       tools/agon/release/export.cpp)
endif()
if(AGON_REPORTS)
  list(APPEND AGON_COMMAND_SOURCES
       tools/agon/reports/compare.cpp
       tools/agon/reports/reference.cpp
       tools/agon/reports/report.cpp
       tools/agon/reports/status.cpp
       tools/agon/reports/sweep.cpp
       tools/agon/reports/sweep_file.cpp
       tools/agon/reports/sweep_results.cpp)
endif()
if(AGON_SITES)
  list(APPEND AGON_COMMAND_SOURCES
       tools/agon/sites/certificates.cpp
       tools/agon/sites/serve_and_join.cpp)
endif()
