//! Parses the named resources that nodes declare and jobs request.

use cluster::queue::{DEVICES_MAX, Devices, check_devices, check_resource_name};

use super::ValueError;

/// Parses a request for devices: `NAME=COUNT`.
pub fn parse_resource_request(text: &str) -> Result<(String, u32), ValueError> {
    let malformed = || ValueError::ResourceRequest(text.to_owned());
    let (name, count) = text.split_once('=').ok_or_else(malformed)?;
    check_resource_name(name)?;
    let count = count.parse::<u32>().ok().filter(|count| *count as usize <= DEVICES_MAX);
    Ok((name.to_owned(), count.ok_or_else(malformed)?))
}

/// Parses a node's devices of one resource: `NAME=COUNT`, which numbers them from 0, or `NAME=[ID,ID]`.
pub fn parse_resource_offer(text: &str) -> Result<(String, Vec<String>), ValueError> {
    let Some((name, list)) = text.strip_suffix(']').and_then(|text| text.split_once("=[")) else {
        let (name, count) = parse_resource_request(text).map_err(|error| match error {
            ValueError::ResourceRequest(text) => ValueError::ResourceOffer(text),
            other => other,
        })?;
        return Ok((name, (0..count).map(|index| index.to_string()).collect()));
    };
    let offer: (String, Vec<String>) =
        (name.into(), list.split(',').map(|id| id.trim().to_owned()).collect());
    check_devices(&Devices::from([offer.clone()]))?;
    Ok(offer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_counted_or_listed() {
        let ids =
            |text: &str| parse_resource_offer(text).map(|(name, ids)| format!("{name} {}", ids.join(" ")));
        assert_eq!(ids("gpu=2"), Ok("gpu 0 1".into()));
        assert_eq!(ids("gpu=0"), Ok("gpu ".into()));
        assert_eq!(ids("fpga_2=[3, GPU-a1]"), Ok("fpga_2 3 GPU-a1".into()));
        for bad in
            ["gpu", "gpu=", "=1", "GPU=1", "gpu=-1", "gpu=257", "gpu=0,1", "gpu=[]", "gpu=[1,1]", "gpu=[a b]"]
        {
            assert!(ids(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_resource_request("matlab=3"), Ok(("matlab".into(), 3)));
        assert!(parse_resource_request("gpu=[0]").is_err());
    }
}
