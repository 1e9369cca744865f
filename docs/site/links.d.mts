export function checkLinks(
  site: { readonly base: string; readonly folder: string; readonly publishedUrl: string }
): Array<string>
