// Tests `agon audit` end to end: how it finds the real data, its page, its JSON and its errors.
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace audit_command_test {

const std::string kTinyGan =
    "agon train md-gan-mnist-mlp --iterations 2 --quiet --set run.threads=1 --set run.evaluate_every=0 "
    "--set eval.extractor=none --set algorithm.batch_size=4 "
    "--set generator.layers='[\"linear 784\", \"tanh\", {layer = \"reshape\", height = 28, width = 28, channels = 1}]' "
    "--set discriminator.layers='[\"flatten\", \"linear heads\"]' ";
const std::string kQuickAudit = "agon audit --threads 1 --steps 10 ";

class AuditCommand : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    succeed("agon data synth strokes real.safetensors --count 300");
  }
  Outcome succeed(const std::string& command) {
    const Outcome outcome = run(command);
    EXPECT_EQ(outcome.code, 0) << command << "\n" << outcome.err;
    return outcome;
  }
  json audit(const std::string& arguments) { return json::parse(succeed(kQuickAudit + "--json " + arguments).out); }
};

TEST_F(AuditCommand, FlagsTheTrainingImagesAndPassesHeldOutOnes) {
  const Outcome copies = succeed(kQuickAudit + "real.safetensors --data real.safetensors");
  EXPECT_NE(copies.out.find("the samples copy training images"), std::string::npos) << copies.out;
  const std::string page = contents(folder_ / "audit.html");
  for (const char* text : {"Do not release this page", "not a privacy guarantee", "data:image/png", "by class"})
    EXPECT_NE(page.find(text), std::string::npos) << text;
  EXPECT_EQ(audit("real-test.safetensors --data real.safetensors")["memorization"]["verdict"], "pass");
}

TEST_F(AuditCommand, FailsEvenIfHeldOutImagesAreCopiesToo) {
  succeed("cp real.safetensors real-test.safetensors");
  const Outcome copies = succeed(kQuickAudit + "real.safetensors --data real.safetensors");
  EXPECT_NE(copies.out.find("Verdict: fail"), std::string::npos) << copies.out;
}

TEST_F(AuditCommand, UsesTheDataAndPartitionOfARun) {
  succeed(kTinyGan + "--data real.safetensors --set world.workers=10 --set data.partition=one-class --out run");
  const json result = audit("run --samples 300");
  EXPECT_TRUE(fs::exists(folder_ / "run/audit.html"));
  EXPECT_EQ(result["memorization"]["verdict"], "pass");
  ASSERT_EQ(result["utility"]["workers"].size(), 10u);
  EXPECT_EQ(result["utility"]["workers"][3]["alone_balanced"], 0.1);
  for (const json& one : result["utility"]["classes"]) EXPECT_EQ(one["samples"], one["train_images"]);

  const json other = audit("run --samples 100 --data real-test.safetensors");
  EXPECT_TRUE(other["utility"]["workers"].empty());
  EXPECT_NE(other["reasons"].dump().find("not exactly those"), std::string::npos);
}

TEST_F(AuditCommand, SearchesAllImagesOfSites) {
  succeed("agon data split real.safetensors --workers 2 --out sites");
  succeed(kTinyGan + "--set data.sites=sites --out run --data real.safetensors");
  const json all = audit("run --samples 100");
  EXPECT_EQ(all["utility"]["test_images"], 50);
  EXPECT_EQ(all["utility"]["workers"][1]["name"], "worker-1");

  // A site trains on all its images, so none of them may be held out of the search.
  const std::string site = " --data sites/worker-0.safetensors";
  EXPECT_EQ(audit("sites/worker-0.safetensors" + site)["memorization"]["copies"], 1);
  fs::copy(folder_ / "run/generator.safetensors", folder_);
  const json alone = audit("generator.safetensors --samples 100" + site);
  EXPECT_EQ(alone["train_images"], 150);
  EXPECT_NE(alone["notes"].dump().find("may have seen these"), std::string::npos);
}

TEST_F(AuditCommand, CopiesFailAScriptAndThePageCanBeShared) {
  EXPECT_EQ(run(kQuickAudit + "real.safetensors --data real.safetensors --fail-on fail --no-images").code, 5);
  EXPECT_EQ(contents(folder_ / "audit.html").find("data:image/png"), std::string::npos);
}

TEST_F(AuditCommand, ExplainsMistakes) {
  succeed("agon train " + kSmall + "--iterations 1 --quiet --out points");
  expect_messages({{"agon audit nowhere", 3, {"nowhere"}},
                   {"agon audit real.safetensors", 2, {"--data"}},
                   {"agon audit real.safetensors --data nowhere/", 3, {"nowhere/"}},
                   {"agon audit real.safetensors --data real.safetensors --out page.pdf", 2, {".html"}},
                   {"agon audit real.safetensors --data real.safetensors --out no/page.html", 2, {"does not exist"}},
                   {"agon audit real.safetensors --data real.safetensors --samples 5", 2, {"remove --samples"}},
                   {"agon audit points", 2, {"2D points", "agon eval"}}});
}

}  // namespace audit_command_test
}  // namespace agon::command_line
