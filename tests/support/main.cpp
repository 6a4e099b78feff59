// The main() of the test programs. A program holds the tests of many files; called through the link NAME_test, it runs
// only those of NAME_test.cpp.
#include <gtest/gtest.h>

#include <filesystem>

namespace {

/// Restores the user's filter once the tests are selected, because GoogleTest prints it.
struct FilterRestorer : testing::EmptyTestEventListener {
  void OnTestProgramStart(const testing::UnitTest&) override { GTEST_FLAG_SET(filter, given); }
  const std::string given = GTEST_FLAG_GET(filter);
};

/// Extends --gtest_filter to exclude the tests that are not in the file `name`.cpp. Returns the number of the others.
int select_file(const std::string& name) {
  testing::UnitTest& all = *testing::UnitTest::GetInstance();
  all.listeners().Append(new FilterRestorer);
  std::string filter = GTEST_FLAG_GET(filter);
  if (filter.find('-') == std::string::npos) filter += '-';
  int selected = 0;
  for (int s = 0; s < all.total_test_suite_count(); ++s)
    for (int t = 0; t < all.GetTestSuite(s)->total_test_count(); ++t) {
      const testing::TestInfo& test = *all.GetTestSuite(s)->GetTestInfo(t);
      if (std::filesystem::path(test.file()).stem() == name)
        ++selected;
      else
        filter += std::string(":") + test.test_suite_name() + "." + test.name();
    }
  GTEST_FLAG_SET(filter, filter);
  return selected;
}

}  // namespace

int main(int argc, char** argv) {
  testing::InitGoogleTest(&argc, argv);
  if (const std::string name = std::filesystem::path(argv[0]).filename();
      name.ends_with("_test") && select_file(name) == 0) {
    std::cerr << "expected the tests of " << name << ".cpp in this program, found none\n";
    return 1;
  }
  return RUN_ALL_TESTS();
}
