// A site's privacy ledger: its limit, its unit, and crashes.
#include "algorithms/privacy/ledger.h"

#include <filesystem>

#include "algorithms/privacy/accountant.h"
#include "tests/support/data_files.h"
#include "tests/support/refused.h"

namespace agon {
namespace ledger_test {

DataSummary summary_for(const std::string& unit) {
  Settings settings = Request::default_settings();
  settings.read_toml(R"(data = {size = "2", channels = 1, classes = ""}
                        privacy.epsilon = 1)",
                     "request");
  settings.set_text("privacy.unit", unit);
  DataSummary summary{.request = Request::of(settings), .site = "a"};
  summary.values.resize(summary.layout().size());
  return summary;
}

TEST(PrivacyLedger, AddsUpAcrossProcessesAndStopsAtTheLimit) {
  const ScratchFolder folder;
  const DataSummary summary = summary_for("image");
  const auto spend = [&](const char* id) { PrivacyLedger(folder.path(), 2, 1e-5).spend(id, summary, ""); };
  for (const char* id : {"a", "b", "c"}) spend(id);
  expect_refused({{"fourth", [&] { spend("d"); }, "above --max-epsilon 2", ErrorCode::kUsage}});
  const PrivacyLedger ledger(folder.path(), 2, 1e-5);
  EXPECT_EQ(ledger.epsilon(), gaussian_epsilon({3.732, 3.732, 3.732}, 1e-5));
  EXPECT_EQ(ledger.find("b")->digest(), summary.digest());
  EXPECT_FALSE(ledger.find("d"));
}

TEST(PrivacyLedger, HasOneUnitAndUsesMasksOnce) {
  const ScratchFolder folder;
  PrivacyLedger ledger(folder.path(), 10, 1e-5);
  ledger.spend("a", summary_for("image"), "masks");
  expect_refused(
      {{"unit", [&] { ledger.spend("b", summary_for("group"), ""); }, "counts epsilon per image", ErrorCode::kUsage},
       {"masks", [&] { ledger.spend("b", summary_for("image"), "masks"); }, "masks twice", ErrorCode::kUsage}});
}

TEST(PrivacyLedger, NeverStartsFromZeroAfterDamage) {
  const ScratchFolder folder;
  PrivacyLedger(folder.path(), 10, 1e-5).spend("a", summary_for("image"), "");
  const auto open_with = [&](const char* text) {
    return [&, text] {
      std::filesystem::remove(folder.path() + "/ledger.json");
      if (text) folder.put("ledger.json", text);
      PrivacyLedger(folder.path(), 10, 1e-5);
    };
  };
  expect_refused({{"missing", open_with(nullptr), "the spent budget is unknown"},
                  {"empty", open_with(""), "the spent budget is unknown"},
                  {"no noise", open_with(R"({"unit": "image", "summaries": [{"id": "a"}]})"), "is unknown"}});
}

}  // namespace ledger_test
}  // namespace agon
