// Tests of deprecated names: every row of the table works and warns once.
#include "engine/config/renamed.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdlib>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"
#include "engine/nn/network.h"
#include "tests/support/refused.h"

namespace agon {
namespace {

using nlohmann::json;

/// Returns the assignment that selects an algorithm which declares `key`, or "" if there is none.
std::string algorithm_with(const std::string& key) {
  for (const auto& [name, kind] : algorithm_kinds())
    if (resolve_settings("", "test", {"algorithm.name=" + name}).has(key)) return "algorithm.name=" + name;
  return "";
}

/// Returns a valid value for `key` that differs from its default.
json other_value(const Settings& settings, const std::string& key) {
  const json& value = settings.raw(key);
  if (value.is_boolean()) return !value.get<bool>();
  if (value.is_number()) return 7;
  for (const Settings::Option& option : settings.options())
    if (option.key == key && !option.choices.empty()) return option.choices.back();
  return "other";
}

/// Checks that `old_key` sets `key` in a file and in --set, and that a file must not have both.
void expect_alias(const std::string& old_key, const std::string& key) {
  SCOPED_TRACE(old_key);
  const std::string algorithm = algorithm_with(key);
  ASSERT_NE(algorithm, "") << key << " is not declared";
  EXPECT_EQ(algorithm_with(old_key), "") << "the old key is still declared";
  EXPECT_EQ(current_name(NameKind::kKey, old_key), key);
  const Settings defaults = resolve_settings("", "test", {algorithm});
  const json value = other_value(defaults, key);
  ASSERT_NE(value, defaults.raw(key));
  const std::string assignment = old_key + " = " + to_toml(value);
  EXPECT_EQ(resolve_settings(assignment, "old.toml", {algorithm}).raw(key), value);
  EXPECT_EQ(resolve_settings("", "test", {algorithm, assignment}).raw(key), value);
  const std::string both = assignment + "\n" + key + " = " + to_toml(value);
  expect_refused({{"both names", [&] { resolve_settings(both, "both.toml", {algorithm}); },
                   key + " is set twice in both.toml", ErrorCode::kUsage}});
}

// Runs in a new process, because each warning is logged once per process.
TEST(RenamedDeathTest, EveryOldNameWarnsOnce) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  std::string expected;
  for (const Renamed& row : renamed_names())
    expected +=
        fmt::format("[^\n]*\"{}\"[^\n]* is deprecated; use \"{}\" instead \\(here\\)\n", row.old_name, row.new_name);
  const auto use_all_twice = [] {
    dup2(STDERR_FILENO, STDOUT_FILENO);  // The default logger writes to stdout.
    for (const Renamed& row : renamed_names()) upgrade_name(row.kind, row.old_name, "", row.scope);
    for (const char* where : {"here", "again"})
      for (const Renamed& row : renamed_names()) upgrade_name(row.kind, row.old_name, where, row.scope);
    std::exit(0);
  };
  EXPECT_EXIT(use_all_twice(), testing::ExitedWithCode(0), expected + "$");
}

TEST(Renamed, EveryRowTranslatesInOneStep) {
  for (const Renamed& row : renamed_names()) {
    EXPECT_EQ(current_name(row.kind, row.old_name, row.scope), row.new_name);
    EXPECT_EQ(current_name(row.kind, row.new_name, row.scope), row.new_name);
    if (row.scope.empty()) continue;
    EXPECT_EQ(current_name(row.kind, row.old_name, "elsewhere"), row.old_name);
  }
}

TEST(Renamed, EveryOldKeySetsItsNewKey) {
  for (const Renamed& row : renamed_names())
    if (row.kind == NameKind::kKey) expect_alias(std::string(row.old_name), std::string(row.new_name));
}

TEST(Renamed, EveryKeyFollowsItsSection) {
  const Settings settings = resolve_settings("", "test", {"algorithm.name=ren-serial"});
  for (const Renamed& row : renamed_names()) {
    if (row.kind != NameKind::kSection) continue;
    int keys = 0;
    for (const Settings::Option& option : settings.options()) {
      if (!option.key.starts_with(std::string(row.new_name) + ".")) continue;
      expect_alias(std::string(row.old_name) + option.key.substr(row.new_name.size()), option.key);
      ++keys;
    }
    EXPECT_GT(keys, 0) << row.new_name;
  }
}

TEST(Renamed, EveryOldValueBecomesItsNewValue) {
  for (const Renamed& row : renamed_names()) {
    if (row.kind != NameKind::kValue) continue;
    const std::string key(row.scope);
    const std::string algorithm = algorithm_with(key);
    const std::string assignment = fmt::format("{} = \"{}\"", key, row.old_name);
    EXPECT_EQ(resolve_settings(assignment, "old.toml", {algorithm}).text(key), row.new_name);
    EXPECT_EQ(resolve_settings("", "test", {algorithm, assignment}).text(key), row.new_name);
    EXPECT_EQ(resolve_settings("", "test", {algorithm, fmt::format("{}={}", key, row.old_name)}).text(key),
              row.new_name);
  }
}

TEST(Renamed, EveryOldLayerArgumentWorksInNestedLists) {
  for (const Renamed& row : renamed_names()) {
    if (row.kind != NameKind::kLayerArgument) continue;
    const auto layers = [&](const std::string& arguments) {
      return fmt::format("discriminator.layers = [{{layer = \"residual\", body = [{{layer = \"{}\", {}}}]}}]",
                         row.scope, arguments);
    };
    const std::string old_argument = fmt::format("{} = 1", row.old_name);
    const std::string argument = fmt::format("{} = 1", row.new_name);
    const std::string expected = resolve_settings(layers(argument), "new.toml", {}).to_toml();
    EXPECT_EQ(resolve_settings(layers(old_argument), "old.toml", {}).to_toml(), expected);
    EXPECT_EQ(resolve_settings("", "test", {layers(old_argument)}).to_toml(), expected);
    EXPECT_THROW(resolve_settings(layers(old_argument + ", " + argument), "both.toml", {}), Error);
    // Layer lists in generator files do not pass through Settings.
    json layer = json::object();
    layer["layer"] = std::string(row.scope);
    layer[std::string(row.old_name)] = 1;
    EXPECT_EQ(parse_layers(json::array({layer}), "generator", 1).front().numbers.count(std::string(row.new_name)), 1u);
  }
}

TEST(Renamed, EveryOldJsonFieldIsRenamedAtAnyDepth) {
  for (const Renamed& row : renamed_names()) {
    if (row.kind != NameKind::kJsonField) continue;
    const auto record = [](std::string_view field) {
      return json::parse(fmt::format(R"({{"{0}": 1, "ranking": [{{"{0}": [2]}}], "text": "scorer"}})", field));
    };
    json old = record(row.old_name);
    upgrade_json_fields(old);
    EXPECT_EQ(old, record(row.new_name));
  }
}

TEST(Renamed, ErrorsKeepTheLineOfAnOldKey) {
  expect_refused({{"wrong type", [] { resolve_settings("[network]\n\nlatency = true", "old.toml", {}); },
                   "sim.latency is true, expected a number (old.toml line 3)", ErrorCode::kUsage}});
}

}  // namespace
}  // namespace agon
