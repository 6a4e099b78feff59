#include "datasets/convert/check/index_checks.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <span>

#include "datasets/convert/doubt.h"
#include "datasets/convert/list/inventory.h"
#include "datasets/convert/list/looks.h"

namespace agon {

void check_doubts(const Index& index) {
  constexpr size_t kShown = 3;
  if (index.doubts.empty()) return;
  const std::span shown = std::span(index.doubts).first(std::min(index.doubts.size(), kShown));
  fail(ErrorCode::kData, "cannot tell what the files in {} mean:{}{}.\n{}", index.tree.name,
       shown.size() > 1 ? "\n  " : " ", fmt::join(shown, ";\n  "), inventory_text(index.tree));
}

void check_flaws(const Index& index, const ReadOptions& options) {
  constexpr size_t kShown = 4;
  const bool lacks_all_partners = (options.has_mask_files() && !index.has(&IndexRow::mask)) ||
                                  (!options.conditions.empty() && !index.has(&IndexRow::condition));
  if (index.flaws.empty() || (options.skip_bad && !lacks_all_partners)) return;
  Paths shown = index.flaws;  // Show the first and the last ones, which tend to be different problems.
  if (shown.size() > kShown) shown.erase(shown.begin() + kShown / 2, shown.end() - kShown / 2);
  const std::vector<Lack> omissions = index.omissions();
  const size_t complete = lacks_all_partners ? 0 : std::ranges::count(omissions, Lack::kNothing);
  const std::string problem =
      fmt::format("{} of the {} images in {} are complete, and {} files are not, such as:\n  {}", complete,
                  index.rows.size(), index.tree.name, index.flaws.size(), fmt::join(shown, "\n  "));
  if (complete == 0)
    fail(ErrorCode::kData, "{}\nWrite {{id}} for exactly the part of the path that the files of a pair have in common.",
         problem);
  // If some masks also lack their image, they are more likely misnamed than missing.
  const char* const hint = std::ranges::all_of(index.flaws, is_missing_mask_flaw)
                               ? "\nIf an image without a mask shows only background, pass --missing-masks empty."
                               : "";
  throw DoubtError(problem + hint, "Correct the files or the patterns, or pass --skip-bad to leave such files out.",
                   "leave such files out, if the patterns are right", {"--skip-bad"});
}

void check_halves(const Index& index, const ReadOptions& options) {
  const bool has_partners = index.has(&IndexRow::mask) || index.has(&IndexRow::condition);
  if (!options.paired.empty() || options.reads_generated_samples || has_partners) return;
  const Paths files = index.files();
  if (are_side_by_side(index.tree, files))
    fail(ErrorCode::kData,
         "the files in {}, such as {}, seem to hold two images side by side; name the half that is the condition of "
         "the other with --paired left or --paired right, or pass --paired no if each file is one image",
         index.tree.name, index.rows.front().file);
  if (are_stacked_pairs(index.tree, files))
    fail(
        ErrorCode::kData,
        "the files in {}, such as {}, seem to hold two images, one above the other; save the halves in two folders for "
        "--images and --conditions, or pass --paired no if each file is one image",
        index.tree.name, index.rows.front().file);
}

void check_unread_splits(Index& index, const SplitOptions& options) {
  if (index.unread_split_column.empty() || index.has_test_split()) return;
  if (options.hold_out.has_value())
    return index.findings.push_back(
        {Finding::kLayout, "With --hold-out, a column that may define splits is ignored", index.unread_split_column});
  fail(ErrorCode::kData,
       "{}, seems to mark test images, which would be trained on; write train, val or test in it, or pass --hold-out "
       "yes "
       "or --hold-out no to ignore it",
       index.unread_split_column);
}

}  // namespace agon
