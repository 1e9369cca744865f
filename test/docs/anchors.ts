/** Computes the anchors that GitHub generates for Markdown headings, and finds the links to anchors. */

const stripCodeBlocks = (markdown: string): string => markdown.replace(/^ *```.*\n[\s\S]*?^ *```$/gm, "")

/** Returns the rendered text of a heading, without link targets and emphasis markers. */
const renderHeading = (heading: string): string =>
  heading.split(/(`[^`]*`)/).map((part) =>
    part.startsWith("`") ? part : part.replace(/\]\([^)]*\)/g, "").replace(/\b_+(\S.*?)_+\b/g, "$1")
  ).join("")

/**
 * Returns the anchors of a document's headings. GitHub converts a heading to lower case, removes punctuation other than
 * `-` and `_`, and replaces each space with `-`. Repeated anchors get the suffixes `-1`, `-2` and so on.
 */
export const headingAnchors = (markdown: string): ReadonlyArray<string> => {
  const anchors = new Set<string>()
  for (const match of stripCodeBlocks(markdown).matchAll(/^#{1,6} +(.+?)(?: +#+)? *$/gm)) {
    const slug = renderHeading(match[1]!).toLowerCase().replace(/[^\p{L}\p{M}\p{N}_ -]/gu, "").replaceAll(" ", "-")
    let anchor = slug
    for (let suffix = 1; anchors.has(anchor); suffix++) anchor = `${slug}-${suffix}`
    anchors.add(anchor)
  }
  return [...anchors]
}

/** Returns a document's relative links to Markdown anchors. `target` is empty for a link within the document. */
export const anchorLinks = (markdown: string): ReadonlyArray<{ readonly target: string; readonly anchor: string }> =>
  [...stripCodeBlocks(markdown).matchAll(/\]\((?!https?:)((?:[^)#]+\.md)?)#([^)\s]+)[^)]*\)/g)]
    .map((match) => ({ target: match[1]!, anchor: decodeURIComponent(match[2]!) }))
