# Lists the sources of tools/. The top-level CMakeLists.txt makes libraries of them.

set(AGON_SITES_SOURCES
    tools/sites/audit_log.cpp
    tools/sites/confirm_names.cpp
    tools/sites/join.cpp
    tools/sites/registration.cpp
    tools/sites/serve.cpp
    tools/sites/shared_settings.cpp
    tools/sites/site_policy.cpp)

set(AGON_AUDIT_SOURCES
    tools/audit/audit.cpp
    tools/audit/audit_json.cpp
    tools/audit/copy_search.cpp
    tools/audit/covered_search.cpp
    tools/audit/downscale.cpp
    tools/audit/feature_search.cpp
    tools/audit/membership_inference.cpp
    tools/audit/memorization.cpp
    tools/audit/nearest_neighbors.cpp
    tools/audit/predictor.cpp
    tools/audit/probe.cpp
    tools/audit/roc.cpp
    tools/audit/utility.cpp)

set(AGON_RELEASE_SOURCES
    tools/audit/release/audit.cpp
    tools/audit/release/audit_data.cpp
    tools/audit/release/audit_run.cpp
    tools/audit/release/clearance.cpp
    tools/audit/release/export_onnx.cpp
    tools/audit/release/model_card.cpp
    tools/audit/release/model_folder.cpp
    tools/audit/release/release.cpp
    tools/audit/release/verdicts.cpp)

set(AGON_REPORT_SOURCES
    tools/reports/chart.cpp
    tools/reports/curves.cpp
    tools/reports/dashboard.cpp
    tools/reports/html.cpp
    tools/reports/record.cpp
    tools/reports/report_page.cpp
    tools/reports/status/sites.cpp
    tools/reports/status/status.cpp
    tools/reports/status/status_monitor.cpp)
if(AGON_AUDIT)
  list(APPEND AGON_REPORT_SOURCES
       tools/audit/audit_page.cpp)
endif()

set(AGON_APP_SOURCES
    tools/app/admin_policy.cpp
    tools/app/costs.cpp
    tools/app/errors.cpp
    tools/app/format.cpp
    tools/app/outputs.cpp
    tools/app/sample_files.cpp
    tools/app/samples.cpp
    tools/app/shared_text.cpp
    tools/app/sources.cpp
    tools/app/train/progress.cpp
    tools/app/train/train.cpp
    tools/sample/conditions.cpp
    tools/sample/evaluate.cpp
    tools/sample/latents.cpp
    tools/sample/output/arrays.cpp
    tools/sample/output/columns.cpp
    tools/sample/output/folder.cpp
    tools/sample/output/grid.cpp
    tools/sample/output/rasters.cpp
    tools/sample/sample.cpp
    tools/sample/sample_output.cpp
    tools/sample/sample_stream.cpp)

set(AGON_COMMAND_SOURCES
    tools/cli/check.cpp
    tools/cli/command_line.cpp
    tools/cli/data.cpp
    tools/cli/extractor.cpp
    tools/cli/info.cpp
    tools/cli/launch.cpp
    tools/cli/layers.cpp
    tools/cli/options.cpp
    tools/cli/plan.cpp
    tools/cli/presets.cpp
    tools/cli/process.cpp
    tools/cli/terminal.cpp
    tools/cli/train.cpp
    tools/sample/commands/generators.cpp)
if(AGON_AUDIT)
  list(APPEND AGON_COMMAND_SOURCES
       tools/audit/commands/audit.cpp
       tools/audit/commands/export.cpp)
endif()
if(AGON_REPORTS)
  list(APPEND AGON_COMMAND_SOURCES
       tools/reports/commands/compare.cpp
       tools/reports/commands/figure.cpp
       tools/reports/commands/reference.cpp
       tools/reports/commands/report.cpp
       tools/reports/commands/status.cpp
       tools/reports/commands/sweep.cpp
       tools/reports/commands/sweep_file.cpp
       tools/reports/commands/sweep_results.cpp)
endif()
if(AGON_SITES)
  list(APPEND AGON_COMMAND_SOURCES
       tools/sites/commands/certificates.cpp
       tools/sites/commands/serve_and_join.cpp)
endif()
