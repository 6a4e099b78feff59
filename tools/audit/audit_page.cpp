#include "tools/audit/audit_page.h"

#include <algorithm>
#include <numeric>
#include <set>
#include <sstream>
#include <utility>

#include "datasets/image/image.h"
#include "datasets/masks.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/sample_files.h"
#include "tools/reports/html.h"

namespace agon::cli {
namespace {

constexpr size_t kClosestPairs = 15, kUnselectedPairs = 10, kVisibleRows = 20;

std::string percent(double fraction) { return fmt::format("{:.1f}%", 100 * fraction); }

/// Formats a fraction with its confidence interval.
Html percent_cell(const std::optional<Proportion>& p) {
  return p ? html("{} <small>{:.1f}–{:.1f}</small>", percent(p->value), 100 * p->low, 100 * p->high) : html("–");
}

/// Draws a fraction as a bar in the legend's `color`, with its confidence interval as a line.
Html proportion_bar(const std::optional<Proportion>& p, int color) {
  if (!p) return {};
  return html("<div class=\"bar c{}\"><i style=\"width:{}\"></i><b style=\"left:{};width:{}\"></b></div>", color,
              percent(p->value), percent(p->low), percent(p->high - p->low));
}

/// Returns a table. Rows beyond the first kVisibleRows go into a second one, which is collapsed.
Html folded_table(const Html& header, const std::vector<Html>& rows) {
  const auto table = [&](auto begin, auto end) {
    return html_table(std::accumulate(begin, end, html("<tr>{}\n", header)));
  };
  if (rows.size() <= kVisibleRows) return table(rows.begin(), rows.end());
  return html("{}<details><summary>{} more</summary>{}</details>\n", table(rows.begin(), rows.begin() + kVisibleRows),
              rows.size() - kVisibleRows, table(rows.begin() + kVisibleRows, rows.end()));
}

/// States the result of one part of the audit in plain text.
struct AuditFinding {
  std::string headline;
  std::string text;
  const char* style = "";  ///< CSS class of the headline
};

/// Returns a sentence with the range of accuracies that workers reach with only their own images, or "" if that was not
/// measured.
std::string workers_sentence(const Audit& audit) {
  const std::vector<Utility::Worker>& alone = audit.utility->alone;
  if (alone.empty()) return "";
  const auto [worst, best] =
      std::ranges::minmax_element(alone, {}, [](const Utility::Worker& w) { return w.accuracy.overall.value; });
  const int64_t workers = audit.data.workers.workers();
  return fmt::format(" With only its own images, a worker reaches {} to {}{}.", percent(worst->accuracy.overall.value),
                     percent(best->accuracy.overall.value),
                     std::ssize(alone) < workers ? fmt::format(" ({} of {} tried)", alone.size(), workers) : "");
}

/// Summarizes how accurate a classifier is after training on the samples, compared with training on real images.
AuditFinding utility_finding(const Audit& audit) {
  if (!audit.utility || !audit.utility->synthetic) return {"Utility: not measured", audit.utility_note};
  const Utility& utility = *audit.utility;
  const Accuracy& synthetic = *utility.synthetic;
  AuditFinding finding{
      fmt::format("Utility: {} with samples, {} with real images", percent(synthetic.overall.value),
                  percent(utility.real.overall.value)),
      fmt::format("This is the accuracy on {} real test images of a classifier trained on either. Always guessing the "
                  "most frequent class gives {}.{}",
                  format_count(audit.test_images), percent(utility.majority), workers_sentence(audit))};
  if (utility.probe)
    finding.text +=
        fmt::format(" A linear probe on pretrained features reaches {} with samples, and {} with as many real images.",
                    percent(utility.probe->synthetic.overall.value), percent(utility.probe->real.overall.value));
  else if (!audit.samples.annotations().soft_labels.empty())
    finding.text +=
        " The classifier is built like the teacher, and takes its soft labels; other learners may reach much less.";
  // The samples are useless if neither the accuracy nor the balanced accuracy is significantly above guessing.
  const auto tested_classes = std::ranges::count_if(audit.classes, [](const Audit::Class& c) { return c.test > 0; });
  if (synthetic.overall.low <= utility.majority && synthetic.balanced.low <= 1 / static_cast<double>(tested_classes)) {
    finding.text += " The samples are not measurably better than guessing.";
    finding.style = "bad";
  }
  return finding;
}

/// Summarizes the samples' Frechet distance, precision and recall.
AuditFinding quality_finding(const Scores& scores) {
  AuditFinding finding{
      fmt::format("Quality: Frechet distance {:.0f} ({})", scores.fd.value_or(0), scores.features),
      fmt::format("This compares {} samples with {} {} images in a pretrained network's features; lower is better.",
                  format_count(scores.samples), format_count(scores.real_samples),
                  scores.split == "test" ? "held-out" : "training")};
  if (scores.precision && scores.recall)
    finding.text += fmt::format(
        " {} of the samples resemble real images (precision), and {} of the real images "
        "resemble samples (recall).",
        percent(*scores.precision), percent(*scores.recall));
  return finding;
}

/// Returns the CSS class of a verdict.
const char* verdict_style(Verdict verdict) { return std::array{"good", "c4", "bad"}[static_cast<int>(verdict)]; }

/// Summarizes whether the samples copy training images.
AuditFinding memorization_finding(const Audit& audit) {
  const Memorization& found = audit.memorization;
  const Verdict verdict = audit.memorization_verdict;
  if (!found.is_measured()) return {"Memorization: not measured", kNearCopiesNote, verdict_style(verdict)};
  const auto headline = [&] {
    if (verdict == Verdict::kFail) return "Memorization: the samples copy training images";
    if (found.verdict() == Verdict::kReview) return "Memorization: look at the closest samples";
    if (verdict == Verdict::kReview) return "Memorization: not measured for all samples";
    return audit.data.incomplete.empty() ? "Memorization: no sign of copying"
                                         : "Memorization: not measured for all training images";
  };
  AuditFinding finding{
      headline(),
      fmt::format("{} of {} samples are unusually close to a training image; {} of new real images would be.",
                  percent(found.copies.value), format_count(std::ssize(found.matches)), percent(found.expected.value)),
      verdict_style(std::max(verdict, audit.data.incomplete.empty() ? Verdict::kPass : Verdict::kReview))};
  if (found.near_duplicates > 0) {
    finding.text += fmt::format(" Identical to one: {}. Nearly identical: {}.", format_count(found.exact_copies),
                                format_count(found.near_duplicates - found.exact_copies));
    if (found.real_duplicates > 0)
      finding.text += fmt::format(" So are {} of {} real images.", format_count(found.real_duplicates),
                                  format_count(found.held_out + found.leave_one_out));
  }
  return finding;
}

/// Returns the membership inference attacks, each with the name of its target. The targets are the samples, their
/// labels, the teacher, and at most `max_discriminators` discriminators.
std::vector<std::pair<std::string, MembershipAttack>> named_attacks(const Audit& audit, size_t max_discriminators) {
  std::vector<std::pair<std::string, MembershipAttack>> attacks{{"the samples", *audit.sample_attack}};
  if (audit.soft_label_attack) attacks.emplace_back("their soft labels or masks", *audit.soft_label_attack);
  if (audit.teacher_attack) attacks.emplace_back("the teacher", *audit.teacher_attack);
  const size_t max = max_discriminators + attacks.size();
  for (const Audit::DiscriminatorAttack& target : audit.discriminator_attacks)
    if (attacks.size() < max) attacks.emplace_back("the discriminator of " + target.name, target.attack);
  return attacks;
}

/// Summarizes whether an attacker can tell which images were in the training data.
AuditFinding membership_finding(const Audit& audit) {
  if (!audit.sample_attack) return {"Membership inference: not measured", audit.membership_note};
  AuditFinding finding{"Membership inference: no attack beats guessing", "", "good"};
  double flagged_auc = 0;              // highest AUC of a successful attack
  double blind_auc = 0;                // highest AUC that is reached without any model, if it beats guessing
  std::vector<std::string> revealing;  // targets of the successful attacks
  // The text lists one discriminator, but an inconclusive attack on any of them counts.
  const bool inconclusive = std::ranges::any_of(named_attacks(audit, audit.discriminator_attacks.size()),
                                                [](const auto& named) { return named.second.inconclusive(); });
  for (const auto& [name, attack] : named_attacks(audit, /*max_discriminators=*/1)) {
    const auto& [auc, tpr] = attack.roc;
    finding.text += fmt::format("From {}: AUC {:.2f} ({:.2f} to {:.2f}), TPR {} ({} to {}) at 1% FPR.\n", name,
                                auc.value, auc.low, auc.high, percent(tpr.value), percent(tpr.low), percent(tpr.high));
    if (attack.flagged()) {
      revealing.push_back(name);
      flagged_auc = std::max(flagged_auc, auc.value);
    }
    const bool blind_beats_guessing = attack.blind.auc.low > 0.5;
    if (blind_beats_guessing) blind_auc = std::max(blind_auc, attack.blind.auc.value);
  }
  finding.text += "Guessing gives AUC 0.50 and TPR 1.0%.";
  if (blind_auc > 0)
    finding.text += fmt::format(
        "\nThe held-out images differ from the training images (AUC {:.2f} without any model), which widens the "
        "intervals.",
        blind_auc);
  if (!audit.membership_note.empty()) finding.text += "\n" + audit.membership_note;

  if (!revealing.empty()) {
    finding.headline = "Membership inference: succeeds against " + format_list(revealing);
    finding.style = flagged_auc < kStrongAttackAuc ? "c4" : "bad";
  } else if (inconclusive) {
    finding.headline = "Membership inference: inconclusive";
    finding.style = "c4";
  }
  return finding;
}

/// Returns the tasks for which the benefit of the samples was measured, each with the name of its score.
std::vector<std::pair<std::string, Benefit>> measured_benefits(const Audit& audit) {
  std::vector<std::pair<std::string, Benefit>> tasks;
  if (audit.segmentation) tasks.emplace_back("segmentation (Dice)", *audit.segmentation);
  if (audit.utility && audit.utility->benefit) tasks.emplace_back("classification (accuracy)", *audit.utility->benefit);
  return tasks;
}

std::string site_title(const Audit& audit, const Benefit::Site& site) {
  if (site.worker >= 0) return audit.data.worker_name(site.worker);
  return audit.data.workers.workers() > 1 ? "all together" : "these images";
}

/// Summarizes whether the sites get a better model for `task` by adding the samples to their own images.
AuditFinding benefit_finding(const Audit& audit, const std::string& task, const Benefit& benefit) {
  // The first entry stands for all images pooled. Skip it if there are entries for individual sites.
  const std::span sites = std::span(benefit.sites).subspan(benefit.sites.size() > 1 ? 1 : 0);
  const auto count = [&](std::string_view answer) {
    return std::ranges::count(sites, answer, [](const auto& site) { return std::string_view(site.pays()); });
  };
  const int64_t gains = count("yes"), losses = count("no");
  const auto outcome = [&]() -> std::string {
    if (sites.size() > 1) return fmt::format("{} of {} gain measurably, and {} lose", gains, sites.size(), losses);
    if (gains > 0) return "the samples add to these images";
    return losses > 0 ? "the samples make the model worse" : "no measurable gain";
  };
  const auto style = [&] {
    if (losses > 0) return "bad";
    return gains == std::ssize(sites) ? "good" : "";
  };
  AuditFinding finding{
      fmt::format("Joining, for {}: {}{}", task, outcome(),
                  benefit.teacher_is_better() ? "; FedAvg is the better tool" : ""),
      fmt::format("Samples alone give {} on {} held-out patients, or images where patients are not known. They are "
                  "worth {} {} real images.",
                  percent(benefit.samples.mean().value), format_count(std::ssize(benefit.samples.sums)),
                  benefit.worth().relation, format_count(benefit.worth().images)),
      style()};
  for (const Benefit::Site& site : sites)
    finding.text +=
        fmt::format("\n{}: {} alone, {} with samples ({:+.1f} to {:+.1f} points).", site_title(audit, site),
                    percent(site.own.value), percent(site.both.value), 100 * site.gain.low, 100 * site.gain.high);
  if (benefit.teacher)
    finding.text += fmt::format("\nThe teacher itself, trained by FedAvg on the real images, gives {}. {}",
                                percent(benefit.teacher->mean().value),
                                benefit.teacher_is_better() ? "That is better than the samples: if you need only this "
                                                              "model, use the teacher, or FedAvg without a generator."
                                                            : "That is not measurably better than the samples.");
  return finding;
}

/// Returns the findings in the order in which they are shown: quality, utility, the benefit of joining, memorization
/// and membership inference.
std::vector<AuditFinding> audit_findings(const Audit& audit) {
  std::vector<AuditFinding> findings;
  if (audit.scores) findings.push_back(quality_finding(*audit.scores));
  const bool has_nothing_to_classify = audit.segmentation && !audit.utility;
  if (!has_nothing_to_classify) findings.push_back(utility_finding(audit));
  for (const auto& [task, benefit] : measured_benefits(audit))
    findings.push_back(benefit_finding(audit, task, benefit));
  findings.push_back(memorization_finding(audit));
  findings.push_back(membership_finding(audit));
  return findings;
}

/// Returns the recommendation for a verdict, in words for people who decide on a release.
AuditFinding release_advice(Verdict verdict) {
  const char* const style = verdict_style(verdict);
  if (verdict == Verdict::kFail)
    return {
        "Verdict: fail. Do not release these samples.",
        "They repeat real images, or reveal whose images were used. Protect them, and the model that made them, like "
        "the real images.",
        style};
  if (verdict == Verdict::kReview)
    return {"Verdict: review. Do not release these samples yet.",
            "The checks found signs of a leak, or could not be completed. Somebody who may see the real images must "
            "resolve the points below first.",
            style};
  return {
      "Verdict: pass. These checks found no reason against a release.",
      "That is evidence, but no proof, that the samples are anonymous: the checks look for copies of whole images and "
      "try simple attacks. The limits below apply.",
      style};
}

/// Returns the box with the verdict, its reasons, and the limits of the audit.
Html advice_section(const Audit& audit) {
  const AuditFinding advice = release_advice(audit.verdict);
  Html reasons, limits;
  for (const Audit::Reason& reason : audit.reasons) {
    Html& list = reason.verdict == Verdict::kPass ? limits : reasons;
    list += html("<li>{}\n", reason.text);
  }
  if (!reasons.empty()) reasons = html("<h3>Why</h3>\n<ul>\n{}</ul>\n", reasons);
  return html(
      "<section class=\"advice {}\"><h2>{}</h2>\n<p>{}</p>\n{}<h3>Limits</h3>\n<ul>\n{}"
      "<li>Passing this audit is not a privacy guarantee; see the end of the page.\n</ul></section>\n",
      advice.style, advice.headline, advice.text, reasons, limits);
}

Html findings_section(const Audit& audit) {
  Html figures, notes;
  for (const AuditFinding& finding : audit_findings(audit))
    figures += html("<figure><figcaption class=\"{}\">{}</figcaption><p>{}</p></figure>\n", finding.style,
                    finding.headline, finding.text);
  for (const std::string& note : audit.notes) notes += html("<li>{}\n", note);
  return html("<div class=\"charts findings\">\n{}</div>\n<ul>\n{}</ul>\n", figures, notes);
}

/// Returns a table of the classifier's accuracy after training on the samples, on all real images, and on the images of
/// each worker alone.
Html accuracy_table(const Audit& audit) {
  const Utility& utility = *audit.utility;
  std::vector<Html> rows;
  const auto add = [&](const std::string& name, int64_t images, const Accuracy& accuracy, int color) {
    rows.push_back(html_row(name, format_count(images), percent_cell(accuracy.overall),
                            proportion_bar(accuracy.overall, color), percent_cell(accuracy.balanced)));
  };
  int64_t samples = 0, real = 0;
  for (const Audit::Class& entry : audit.classes) {
    samples += entry.samples;
    real += entry.train;
  }
  if (utility.synthetic) add("the samples", samples, *utility.synthetic, 0);
  add("the real images", real, utility.real, 1);
  for (const Utility::Worker& worker : utility.alone)
    add(fmt::format("{} alone ({} {})", audit.data.worker_name(worker.worker), worker.classes,
                    worker.classes == 1 ? "class" : "classes"),
        worker.images, worker.accuracy, 6);
  Html table = folded_table(html("<th>trained on<th>images<th>accuracy<th><th>balanced accuracy"), rows);
  if (const int64_t workers = audit.data.workers.workers();
      !utility.alone.empty() && std::ssize(utility.alone) < workers)
    table += html(
        "<p>{} of the {} workers are shown. Those with several classes are chosen evenly from the one with the most "
        "images to the one with the fewest. <code>--max-workers {}</code> includes all.</p>\n",
        utility.alone.size(), workers, workers);
  return table;
}

/// Returns the accuracy by class. If not all rows are visible, the classes that lose the most come first.
Html class_accuracy_table(const Audit& audit) {
  const auto &real = audit.utility->real.by_class, &synthetic = audit.utility->synthetic->by_class;
  std::vector<size_t> order(audit.classes.size());
  std::iota(order.begin(), order.end(), 0);
  const bool sorted = order.size() > kVisibleRows;
  // Sort by the change in accuracy, which is at most 1. Classes without test images get the key 2, and so come last.
  if (sorted)
    std::ranges::stable_sort(order, {}, [&](size_t c) { return real[c] ? synthetic[c]->value - real[c]->value : 2; });
  std::vector<Html> rows;
  for (const size_t c : order) {
    const Audit::Class& entry = audit.classes[c];
    rows.push_back(html_row(entry.name, format_count(entry.train), format_count(entry.samples),
                            format_count(entry.test), percent_cell(synthetic[c]), percent_cell(real[c]),
                            proportion_bar(synthetic[c], 0) + proportion_bar(real[c], 1)));
  }
  return html("<h3>Accuracy by class{}</h3>\n", sorted ? ", largest loss first" : "") +
         folded_table(html("<th>class<th>training images<th>samples<th>test images<th class=c0>trained on samples"
                           "<th class=c1>trained on real images<th>"),
                      rows);
}

/// Returns the class proportions of unlabeled samples beside the real ones.
Html predicted_class_table(const Audit& audit) {
  int64_t real = 0;
  for (const Audit::Class& entry : audit.classes) real += entry.train;
  std::vector<Html> rows;
  for (const Audit::Class& entry : audit.classes)
    rows.push_back(html_row(entry.name, percent(Proportion::of(entry.samples, audit.samples.count()).value),
                            percent(Proportion::of(entry.train, real).value)));
  return html(
             "<h3>Classes of the samples</h3>\n<p>The classifier trained on real images assigns the samples to these "
             "classes. A class with far too few samples is missing from the generator.</p>\n") +
         folded_table(html("<th>class<th>samples<th>real images"), rows);
}

Html utility_section(const Audit& audit) {
  if (!audit.utility) return {};
  return html(
      "<h2>Are the samples useful?</h2>\n<p>The same small classifier is trained on each set of images, and tested on "
      "real images that it has not seen. Balanced accuracy gives every class the same weight; rely on it if some "
      "classes are rare. The small numbers are 95% confidence intervals for the choice of test images.</p>\n{}",
      accuracy_table(audit));
}

/// Returns the section "Should we join?". For each task, it has a table of each site's score with and without the
/// samples, and one of the score for several numbers of real images.
Html benefit_section(const Audit& audit) {
  Html tables;
  for (const auto& [task, benefit] : measured_benefits(audit)) {
    std::vector<Html> rows, curve;
    for (const auto& [images, score] : benefit.learning_curve)
      curve.push_back(html_row(format_count(images), percent_cell(score), proportion_bar(score, 1)));
    for (const Benefit::Site& site : benefit.sites) {
      const Html gain = html("{:+.1f} <small>{:+.1f} to {:+.1f}</small>", 100 * site.gain.value, 100 * site.gain.low,
                             100 * site.gain.high);
      rows.push_back(html_row(site_title(audit, site), format_count(site.images), percent_cell(site.own),
                              percent_cell(benefit.samples.mean()), percent_cell(site.both), gain, site.pays(),
                              benefit.teacher ? percent_cell(benefit.teacher->mean()) : html("–")));
    }
    tables += html("<h3>For {}</h3>\n", task);
    tables += folded_table(
        html("<th>site<th>images<th>own images<th>samples alone<th>both<th>gain, points<th>pays<th>teacher (FedAvg)"),
        rows);
    tables += folded_table(html("<th>real images<th>score<th>"), curve);
  }
  if (tables.empty()) return {};
  return html(
      "<h2>Should we join?</h2>\n<p>A small model is trained on a site's own images, on the samples, and on batches "
      "that are half of each. The small numbers are 95% confidence intervals for the choice of held-out patients; "
      "they do not cover the randomness of training. Joining <i>pays</i> if the gain's interval lies above "
      "0. The second table is the learning curve on random subsets of the real images, from which the samples' "
      "worth is interpolated.</p>\n{}",
      tables);
}

Html class_section(const Audit& audit) {
  if (!audit.utility) return {};
  return audit.utility->synthetic ? class_accuracy_table(audit) : predicted_class_table(audit);
}

/// Embeds one image of `data`, with the outline of its mask. Shows only its first channel unless it is RGB or RGBA.
Html embedded_image(const Dataset& data, int64_t index, const char* what) {
  const int64_t area = data.height() * data.width();
  int64_t channels = is_drawable(data.channels()) ? data.channels() : 1;
  const uint8_t* planes = data.images() + index * data.values_per_item();
  std::vector<uint8_t> pixels;
  for (int64_t p = 0; p < area; ++p)
    for (int64_t c = 0; c < channels; ++c) pixels.push_back(planes[c * area + p]);
  if (data.annotations().masks) {
    pixels = overlay_masks(pixels, data.height(), data.width(), channels,
                           data.annotations().subset(std::array{static_cast<int32_t>(index)}, data.count()));
    channels = 3;  // The outline is in color.
  }
  return html("<img alt=\"{0} {1}\" title=\"{0} {1}\" src=\"data:image/png;base64,{2}\">", what, index,
              base64(encode_png(pixels.data(), data.height(), data.width(), channels)));
}

/// Shows each of `samples` beside its nearest training image.
Html image_pairs(const Audit& audit, const std::vector<int64_t>& samples) {
  Html figures;
  for (const int64_t sample : samples) {
    const Match& match = audit.memorization.matches[sample];
    const char* const where = match.in_features ? " in features" : match.in_part ? " in a part" : "";
    figures += html("<figure>{}{}<small class=\"{}\">ratio {:.2f}{}</small></figure>\n",
                    embedded_image(audit.samples, sample, "sample"),
                    embedded_image(audit.searched, match.index, "training image"),
                    audit.memorization.is_copy(sample) ? "bad" : "soft", match.ratio, where);
  }
  return html("<div class=pairs>\n{}</div>\n", figures);
}

/// Returns the indices of the samples that are most likely to be copies, which are those with the lowest Match::ratio.
/// Includes at most one sample for each training image.
std::vector<int64_t> closest_samples(const std::vector<Match>& matches) {
  std::vector<int64_t> order(matches.size()), closest;
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, {}, [&](int64_t i) { return matches[i].ratio; });
  std::set<int32_t> shown;
  for (const int64_t i : order) {
    if (closest.size() >= kClosestPairs) break;
    const bool is_new_image = shown.insert(matches[i].index).second;
    if (is_new_image) closest.push_back(i);
  }
  return closest;
}

/// Returns the section that explains the search for copies, and compares its results for samples and new real images.
Html memorization_section(const Audit& audit) {
  const Memorization& found = audit.memorization;
  const Html method = html(
      "<h2>Do the samples copy training images?</h2>\n<p>Each of {} samples is looked up among all {} training images, "
      "also mirrored, inverted, shifted, rotated and cropped. Its <i>ratio</i> is its distance to the best match, "
      "divided by the distance to the next four: 0 for an exact copy, and near 1 if no training image stands out. A "
      "sample is unusually close if its ratio is below {:.2f}. That threshold comes from {} held-out images{}.{}</p>\n",
      format_count(std::ssize(found.matches)), format_count(audit.searched.count()), found.threshold,
      format_count(found.held_out),
      found.leave_one_out == 0
          ? ""
          : fmt::format(" and {} training images, each compared with the others", format_count(found.leave_one_out)),
      audit.extractor.empty()
          ? ""
          : " A second search compares the features of a pretrained network, and the lower of the two ratios counts.");
  return method +
         folded_table(html("<th><th>unusually close"), {html_row("the samples", percent_cell(found.copies)),
                                                        html_row("new real images", percent_cell(found.expected))});
}

/// Shows samples beside their nearest training images: first the closest pairs, and then evenly spaced samples.
Html pairs_section(const Audit& audit) {
  const Memorization& found = audit.memorization;
  const size_t count = found.matches.size(), shown = std::min(count, kUnselectedPairs);
  std::vector<int64_t> unselected;
  for (size_t i = 0; i < shown; ++i) unselected.push_back(static_cast<int64_t>(i * count / shown));
  return html(
      "<h3>The closest samples</h3>\n<p>Left: the sample. Right: its nearest training image. Some pairs look alike "
      "by chance. Check whether a sample repeats details that identify the real image.</p>\n{}"
      "<h3>Samples that were not selected</h3>\n{}",
      image_pairs(audit, closest_samples(found.matches)), image_pairs(audit, unselected));
}

/// Returns the section on membership inference, with a row for each attack and one for random guessing.
Html membership_section(const Audit& audit) {
  if (!audit.sample_attack) return {};
  std::vector rows{
      html_row("guessing", "", "", "0.50", proportion_bar(Proportion{0.5, 0.5, 0.5}, 6), percent(kLowFpr), "")};
  for (const auto& [name, attack] : named_attacks(audit, audit.discriminator_attacks.size())) {
    const auto& [auc, tpr] = attack.roc;
    rows.push_back(html_row(name, format_count(attack.members), format_count(attack.non_members),
                            html("{:.2f} <small>{:.2f}–{:.2f}</small>", auc.value, auc.low, auc.high),
                            proportion_bar(auc, 0), percent_cell(tpr), html("{:.2f}", attack.blind.auc.value)));
  }
  const bool own_shards = std::ranges::any_of(audit.discriminator_attacks, &Audit::DiscriminatorAttack::own_shard);
  return html(
      "<h2>Can an attacker tell which images were trained on?</h2>\n<p>The attacker has a real image and guesses "
      "whether it is a <i>member</i> of the training data: from its distance to the nearest sample, from the loss of "
      "the teacher or of a model that learned from the samples, or from a discriminator's output.{} The <i>AUC</i> is "
      "the probability that a member scores higher than a non-member. The true-positive rate (<i>TPR</i>) is the "
      "fraction of the members that are found at 1% false positives (<i>FPR</i>). The small numbers are 95% confidence "
      "intervals. A <i>blind</i> attack sees only the real images; whatever it gains over guessing is added to the "
      "intervals.</p>\n{}",
      own_shards ? " The discriminators were not exchanged, so the members of each are its worker's images." : "",
      folded_table(html("<th>attack on<th>members<th>non-members<th>AUC<th><th>TPR at 1% FPR<th>blind AUC"), rows));
}

constexpr const char* kAuditLimits = R"html(<h2>What this audit cannot tell you</h2>
<p><b>Passing is not a privacy guarantee.</b> The search finds copies of whole images, also with noise, blur or
another brightness, and if they are mirrored, inverted, shifted by up to a tenth, rotated by up to 10 degrees or cropped to 80%.
It also finds copies of which up to a third is covered, if the rest has not moved and shows enough detail.
It misses some of these, larger changes, and new images of the same person. The membership inference attacks are simple ones, and measure an average over images. An attacker who trains
shadow models, uses the generator's weights or sees the messages during training may do better, above all on unusual images.</p>
)html";

/// Returns the full HTML page, which shows real training images. `source` and `data` name the samples and the real
/// data.
std::string audit_page(const Audit& audit, const std::string& source, const std::string& data) {
  const Html top = html(
      "<style>{}</style>\n<p>{} samples, compared with {}</p>\n<p class=warning><b>Do not release this page.</b> It "
      "contains real training images. <code>--no-images</code> writes one that you can share.</p>\n",
      kAuditStyle, format_count(audit.samples.count()), data);
  return html_page("Audit of " + source, top + advice_section(audit) + findings_section(audit) +
                                             benefit_section(audit) + utility_section(audit) + class_section(audit) +
                                             memorization_section(audit) + pairs_section(audit) +
                                             membership_section(audit) + html(kAuditLimits));
}

/// Returns an HTML page that is safe to share, because it has no images, paths, or names of classes or sites.
std::string audit_page_without_images(Audit audit) {
  // These texts may quote names and paths.
  if (audit.utility && !audit.utility_note.empty())
    audit.utility_note = "The samples have no labels of the real classes.";
  if (audit.sample_attack) audit.membership_note.clear();
  audit.data.worker_names.clear();
  for (size_t i = 0; i < audit.discriminator_attacks.size(); ++i)
    audit.discriminator_attacks[i].name = fmt::format("participant {}", i + 1);
  const Html top = html(
      "<style>{}</style>\n<p>{} synthetic images (<i>samples</i>), compared with {} real images. This page shows no "
      "images and no names. Its numbers are averages over real images.</p>\n",
      kAuditStyle, format_count(audit.samples.count()), format_count(audit.searched.count()));
  return html_page("Audit of synthetic images", top + advice_section(audit) + findings_section(audit) +
                                                    benefit_section(audit) + utility_section(audit) +
                                                    memorization_section(audit) + membership_section(audit) +
                                                    html(kAuditLimits));
}

}  // namespace

void write_audit_page(const app::AuditArguments& arguments, const app::AuditResult& result) {
  write_atomically(result.page, arguments.no_images ? audit_page_without_images(result.audit)
                                                    : audit_page(result.audit, arguments.source, result.data));
}

std::string audit_summary(const Audit& audit) {
  std::string text = release_advice(audit.verdict).headline + "\n";
  for (const Audit::Reason& reason : audit.reasons) text += "  " + reason.text + "\n";
  for (const AuditFinding& finding : audit_findings(audit)) {
    text += finding.headline + "\n";
    std::istringstream lines(finding.text);
    for (std::string line; std::getline(lines, line);) text += "  " + line + "\n";
  }
  for (const std::string& note : audit.notes) text += "Note: " + note + "\n";
  return text + "Passing this audit is not a privacy guarantee.\n";
}

}  // namespace agon::cli
