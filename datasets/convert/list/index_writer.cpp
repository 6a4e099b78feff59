#include "datasets/convert/list/index_writer.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <functional>
#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/label_values.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"
#include "datasets/io/csv_cell.h"
#include "datasets/io/encoding.h"
#include "datasets/parallel.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Maps the name of each attribute column to the name that index_text() writes. Reserved names get kAttributeSuffix.
std::map<std::string, std::string> attribute_columns(const Index& index) {
  const bool has_labels = index.has(&IndexRow::label);
  std::map<std::string, std::string> names;
  for (const IndexRow& row : index.rows)
    for (const auto& [name, cell] : row.attribute_cells) names.emplace(name, name);
  for (auto& [name, written] : names) {
    const std::string key = name_key(name);
    const bool is_reserved = is_among(key, {"mask", "condition", "group", "split", "site", "root", "doubt"}) ||
                             (key == "label" && has_labels);
    if (is_reserved) written += kAttributeSuffix;
  }
  return names;
}

/// Returns the class names as a JSON list if they could not be recovered from the label column alone, and else "". This
/// happens for a class without images, and for names such as NA, -1 or 0.5 that would be read as missing or as numbers.
std::string classes_to_keep(const Index& index) {
  std::set<std::string> labels;
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < omissions.size(); ++i)
    if (omissions[i] == Lack::kNothing && !index.rows[i].label.empty()) labels.insert(index.rows[i].label);
  const std::vector<std::string> sorted = sorted_class_names(labels);
  const std::vector<std::string>& names = index.class_names.empty() ? sorted : index.class_names;
  const auto is_plain = [](const std::string& name) {
    return cell_value(name) == name && !may_mark_missing_label(name) && name.find_first_of(".,;|[\r\n") == name.npos;
  };
  const bool are_clear = names == sorted && std::ranges::all_of(names, is_plain) && class_doubts(names).empty();
  return labels.empty() || are_clear ? "" : json_text(names);
}

}  // namespace

void read_dicom_patients(Index& index) {
  const FileTree& tree = index.tree;
  std::vector<uint64_t> patients(index.rows.size());
  ParallelPass("reading the patients in " + tree.name, std::ssize(patients)).run(std::ssize(patients), [&](int64_t i) {
    const IndexRow& row = index.rows[i];
    try {
      if ((row.group.empty() || !index.groups_are_given) &&
          image_format(tree.read(row.file, kFormatPrefix).bytes) == "DICOM")
        patients[i] = read_image_header(tree.read(row.file, SIZE_MAX).bytes, row.file).patient;
    } catch (const Error& error) {  // Reading the images reports a bad file.
      if (error.code() != ErrorCode::kData) throw;
    }
  });
  const std::set distinct(patients.begin(), patients.end());
  const size_t known_patients = distinct.size() - distinct.count(0);  // 0 stands for a file without a PatientID.
  if (known_patients == 1)
    return index.findings.push_back({Finding::kLayout,
                                     "The files have only one PatientID, which may be a placeholder; to keep patients "
                                     "together, name them in a column group"});
  for (size_t i = 0; i < patients.size(); ++i) {
    if (patients[i] == 0) continue;
    index.rows[i].group = fmt::format("{}{:016x}", kDicomGroup, patients[i]);
    index.rows[i].guessed_group.clear();
  }
}

void mark_doubtful_rows(Index& index) {
  std::map<uint64_t, std::set<std::string>> splits;  // by group
  for (const IndexRow& row : index.rows)
    if (!row.group.empty() && !row.split.empty()) splits[group_key(row)].insert(split_initials(row.split));
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < index.rows.size(); ++i) {
    IndexRow& row = index.rows[i];
    if (splits[group_key(row)].size() > 1)
      row.doubt = kSharedGroup;
    else if (row.doubt.empty())
      row.doubt = lack_text(omissions[i]);
  }
}

std::string index_text(const Index& index, const std::string& folder, const std::string& root) {
  std::vector<std::string> lines(index.rows.size() + 1);
  // Appends a column with the cells cell_of(row), unless all of them are empty.
  const auto add_column = [&](const std::string& name, const auto& cell_of) {
    const auto append = [](std::string& line, const std::string& cell) {
      line += (line.empty() ? "" : ",") + csv_cell(cell);
    };
    if (std::ranges::all_of(index.rows, [&](const IndexRow& row) { return cell_of(row).empty(); })) return;
    append(lines[0], name);
    for (size_t i = 0; i < index.rows.size(); ++i) append(lines[i + 1], cell_of(index.rows[i]));
  };
  const auto path = [&](const std::string& file) {
    if (file.empty()) return file;
    const char* const guard = (folder + file).starts_with(' ') ? "./" : "";  // Reading trims leading spaces.
    return decoded_name(guard + folder + file, index.tree.encoding);
  };
  add_column("file_name", [&](const IndexRow& row) { return path(row.file); });
  size_t contrasts = 0;
  for (const IndexRow& row : index.rows) contrasts = std::max(contrasts, row.contrasts.size());
  for (size_t c = 0; c < contrasts; ++c)
    add_column(fmt::format("file_name_{}", c + 2),
               [&](const IndexRow& row) { return c < row.contrasts.size() ? path(row.contrasts[c]) : ""; });
  add_column("mask", [&](const IndexRow& row) { return path(row.mask); });
  add_column("condition", [&](const IndexRow& row) { return path(row.condition); });
  for (const auto& [name, member] : {std::pair{"label", &IndexRow::label},
                                     {"group", &IndexRow::group},
                                     {"guessed_group", &IndexRow::guessed_group},
                                     {"split", &IndexRow::split},
                                     {"site", &IndexRow::site}})
    add_column(name, std::mem_fn(member));
  const std::map<std::string, std::string> attributes = attribute_columns(index);
  for (const auto& attribute : attributes) {
    const std::string& name = attribute.first;
    const std::string& written_name = attribute.second;
    add_column(written_name, [&](const IndexRow& row) {
      return row.attribute_cells.contains(name) ? row.attribute_cells.at(name) : "NA";
    });
  }
  add_column("doubt", std::mem_fn(&IndexRow::doubt));

  // The last columns describe the whole index, and repeat one value in each row.
  add_column("root", [&](const IndexRow&) { return root; });
  nlohmann::json attribute_names;
  for (const auto& [name, written_name] : attributes) attribute_names.push_back(name);
  const std::string attribute_list = attribute_names.empty() ? "" : json_text(attribute_names);
  add_column(kAttributesColumn, [&](const IndexRow&) { return attribute_list; });
  const std::string class_list = classes_to_keep(index);
  const bool is_too_long_to_repeat = class_list.size() >= 100;
  add_column(kClassesColumn, [&](const IndexRow& row) {
    const bool is_first_row = &row == index.rows.data();
    return is_first_row || !is_too_long_to_repeat ? class_list : "";
  });
  return fmt::format("{}\n", fmt::join(lines, "\n"));
}

}  // namespace agon
