#include "datasets/convert/source.h"

#include "datasets/convert/list/file_tree.h"

namespace agon {

DataSource in_memory(const RawSource& raw) {
  DataSource source{.train = in_memory(raw.train)};
  if (raw.test) source.test = in_memory(*raw.test);
  return source;
}

const std::vector<std::filesystem::directory_entry>& SourceFiles::entries() const {
  std::error_code ignored;
  if (!entries_)
    entries_.emplace(std::from_range, std::filesystem::directory_iterator(path_.empty() ? "." : path_, ignored));
  return *entries_;
}

const FileTree& SourceFiles::tree() const {
  if (!tree_) tree_ = std::make_shared<const FileTree>(open_file_tree(path_));
  return *tree_;
}

}  // namespace agon
