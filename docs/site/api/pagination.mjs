// Divides the reference of a long module among several pages.
//
// A declaration is `{ anchor, category, name, summary, text }`. A link to it is written as `/MODULE_ROUTE#ANCHOR`, and
// `relink` points it at the page that has the declaration.

/** In characters of Markdown. A page of this length is about 12 screens tall. */
const MAX_PAGE_LENGTH = 20_000

const lengthOf = (declarations) => declarations.reduce((sum, { text }) => sum + text.length, 0)

/** A long declaration gets a page of its own. The others share pages with the rest of their category. */
const divide = (category, declarations) => {
  const own = []
  const shared = []
  // A type and a constant with the same name have one anchor, so they stay together.
  for (const [anchor, group] of Map.groupBy(declarations, ({ anchor }) => anchor)) {
    if (lengthOf(group) > MAX_PAGE_LENGTH / 3) own.push({ title: anchor, declarations: group })
    else if (shared.length > 0 && lengthOf([...shared.at(-1), ...group]) <= MAX_PAGE_LENGTH) {
      shared.at(-1).push(...group)
    } else shared.push(group)
  }
  const title = category[0].toUpperCase() + category.slice(1)
  return [
    ...shared.map((declarations, at) => ({ title: shared.length === 1 ? title : `${title} ${at + 1}`, declarations })),
    ...own
  ]
}

/** Returns the subpages of a module as `{ declarations, route, title }`, or none if the module fits on one page. */
export const subpagesOf = (moduleRoute, declarations) => {
  if (lengthOf(declarations) <= MAX_PAGE_LENGTH) return []
  const taken = new Set()
  return [...Map.groupBy(declarations, ({ category }) => category)].flatMap((entry) => divide(...entry)).map((page) => {
    // A folder with the module's name would hide the module's page on some web servers. Some file systems ignore case.
    let route = `${moduleRoute}-${page.title.replaceAll(" ", "-")}`
    while (taken.has(route.toLowerCase())) route += "_"
    taken.add(route.toLowerCase())
    return { ...page, route }
  })
}

/** Returns a function that corrects the links in a text, given all modules as `{ route, subpages }`. */
export const relink = (modules) => {
  const targets = new Map(
    modules.flatMap(({ route, subpages }) =>
      subpages.flatMap((page) =>
        page.declarations.map(({ anchor }) => [`/${route}#${anchor}`, `/${page.route}#${anchor}`])
      )
    )
  )
  return (text) => text.replace(/(?<=\]\()\/api\/[^)]+/g, (address) => targets.get(address) ?? address)
}
