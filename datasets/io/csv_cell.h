// Escapes the cells of CSV files.
#pragma once

#include <string>

namespace agon {

/// Returns `text` as a cell of a CSV file. What a spreadsheet would run as a formula gets an apostrophe in front, as
/// OWASP advises against CSV injection.
std::string csv_cell(std::string text);

/// Returns a cell without the apostrophe that csv_cell() has added.
std::string unescaped_cell(std::string cell);

}  // namespace agon
