#include "tools/audit/release/model_card.h"

#include <sstream>

#include "algorithms/train/provenance.h"
#include "datasets/name_list.h"
#include "datasets/pixel_text.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/sources.h"
#include "tools/sample/sample.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

/// Returns one line of Markdown that shows `text` as it is, in a paragraph, a list item or a table's cell.
std::string markdown_text(const std::string& text) {
  constexpr std::string_view kInlineMarkup = "\\`*_~[]<>|&$";
  constexpr std::string_view kBlockMarkup = "#+-=:.)";  // at the start of a line, or after its number
  const std::string line = trimmed(one_line(text));
  const size_t first_non_digit = line.find_first_not_of("0123456789");
  std::string escaped;
  for (size_t i = 0; i < line.size(); ++i) {
    const bool begins_block = i == first_non_digit && kBlockMarkup.find(line[i]) != std::string_view::npos;
    if (begins_block || kInlineMarkup.find(line[i]) != std::string_view::npos) escaped += '\\';
    // HTML would collapse a run of spaces.
    escaped += line[i] == ' ' && line[i - 1] == ' ' ? "&nbsp;" : line.substr(i, 1);
  }
  return escaped;
}

/// Returns a paragraph for each line of `text`.
std::string markdown_paragraphs(const std::string& text) {
  std::string paragraphs;
  std::istringstream lines(text);
  for (std::string line; std::getline(lines, line);)
    if (!trimmed(line).empty()) paragraphs += markdown_text(trimmed(line)) + "\n\n";
  return paragraphs;
}

/// Returns the table that describes the training data: size, shape, classes and warnings.
std::string data_rows(const SamplingSpec& spec) {
  std::string rows = "| | |\n| --- | --- |\n";
  const auto add = [&](const char* title, const std::string& text) {
    if (!text.empty()) rows += fmt::format("| {} | {} |\n", title, markdown_text(text));
  };
  if (const std::optional<Provenance> provenance = Provenance::parse(spec.provenance, "the generator")) {
    TrainedPart all{.sites = provenance->sites};
    for (const Provenance::Part& part : provenance->data) all.images += part.images;
    const auto [images, sites] = spec.trained_part.value_or(all);
    if (all.images > 0)
      add("Size", format_count(images) + " samples" +
                      (sites > 0 ? fmt::format(", at {} site{}", sites, sites == 1 ? "" : "s") : ""));
    if (provenance->pretrained)
      add("Initial weights", "from another model, with its own training data, whose warnings apply too");
  }
  add(spec.pixels.depth > 0 ? "Height x width x depth" : "Height x width x channels",
      fmt::format("{} x {} x {}", spec.sample.height, spec.sample.width, spec.sample.channels));
  if (source_window(spec)) add("Values", trimmed(window_text(*spec.pixels.window) + " " + spec.pixels.units));
  add("Classes", format_list(listed_names(names_of_learned_classes(spec))));
  add("Attributes", format_list(listed_names(spec.annotations.attribute_names())));
  if (const size_t classes = spec.annotations.mask_values.size(); classes > 0)
    add("Masks", fmt::format("{} classes, with the background", classes));
  add("**Warning**", unfinished_text(spec));
  for (const std::string& warning : model_warnings(spec)) add("**Warning**", warning);
  return rows;
}

/// Returns the paragraphs about the teacher, which is in the folder or was left out.
std::string teacher_paragraphs(const SamplingSpec& spec, const Clearance& clearance) {
  if (!clearance.why_no_teacher.empty())
    return fmt::format("\nThe teacher{} left out, because {}.\n",
                       clearance.soft_labels ? " was" : " and its labels were",
                       markdown_text(clearance.why_no_teacher));
  if (!spec.has_teacher) return "";
  return fmt::format(
      "\n**The teacher has seen real images.** `teacher.safetensors` gives the samples their labels or masks. It was "
      "trained directly on the real data, and may reveal who was in them. The generator also works without it.\n{}",
      is_federated(spec.provenance) ? fmt::format("\n**Warning:** {}\n", kFederatedTeacherWarning) : "");
}

std::string audit_section(const Clearance& clearance) {
  std::string text;
  for (const std::string& leak : clearance.allowed_leaks)
    text += fmt::format("**This folder was written with `--allow-leaks`, although {}.**\n\n", leak);
  if (!clearance.verdict)
    return text +
           "**These weights have not been audited.** Their samples may copy training images; `agon audit` looks for "
           "that.\n";
  const AuditRecord& audit = *clearance.verdict;
  text += fmt::format(
      "The verdict is **{}**, for {} samples. Passing an audit is not a privacy guarantee, and does not show that the "
      "names above identify nobody.\n\n",
      name(audit.verdict), audit.samples);
  if (audit.verdict != Verdict::kPass)
    text +=
        "**The audit could not rule out a leak.** A person must weigh these findings before this folder is passed "
        "on:\n\n";
  for (const std::string& reason : audit.reasons) text += fmt::format("- {}\n", markdown_text(reason));
  return text;
}

/// Returns what a release's card says about the audit's page and the samples.
std::string samples_section(const CardContents& contents) {
  if (contents.samples_path.empty()) return "";
  return fmt::format(
      R"(
[audit.html](audit.html) has the findings.

## Samples

`{}` holds {} of the audited samples; {} were left out because they lie close to a training image, which can also
happen by chance. New samples of the generator have not been searched for copies. `sha256sum --check SHA256SUMS`
verifies all files.
)",
      contents.samples_path, format_count(contents.samples), format_count(contents.copies));
}

}  // namespace

std::string model_card(const SamplingSpec& spec, const Clearance& clearance, const CardContents& contents) {
  constexpr const char* kQualitySection =
      "\n## Quality\n\n**The check at the end of training found the generator or its teacher unusable.**\n";
  const bool generates_unconditional_images = !spec.is_float && spec.classes <= 0 && !spec.condition();
  return fmt::format(
      R"(---
library_name: agon
{}tags:
- gan
- synthetic-data
---

# A generator trained with agon

## Training data

{}{}
## Privacy

agon gives no formal guarantee of privacy: nothing limits what the weights and the samples can reveal about a person.
{}
## Audit

{}{}{}
## Usage

```python
import agon

generator = agon.Generator.from_pretrained("path/to/this/folder")  # or its name on the Hugging Face Hub
samples, labels = generator.sample(16{})
```

On the command line, `agon sample` takes this folder in place of a run.
)",
      generates_unconditional_images ? "pipeline_tag: unconditional-image-generation\n" : "",
      markdown_paragraphs(contents.description.empty() ? "The author has not described the data."
                                                       : contents.description),
      data_rows(spec), teacher_paragraphs(spec, clearance), audit_section(clearance), samples_section(contents),
      contents.failed_final_check ? kQualitySection : "",
      spec.condition_channels > 0 ? ", conditions=\"path/to/conditions\"" : "");
}

}  // namespace agon::app
