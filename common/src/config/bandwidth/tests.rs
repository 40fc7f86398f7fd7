//! Tests of parsing rates, time ranges and schedule files.

use super::*;
use jiff::tz::TimeZone;

fn limit(text: &str) -> Limit {
    text.parse().unwrap()
}

fn period(between: &str, upload: Option<&str>, download: Option<&str>) -> Period {
    Period { between: between.parse().unwrap(), upload: upload.map(limit), download: download.map(limit) }
}

fn time(text: &str) -> TimeOfDay {
    TimeOfDay::parse(text).unwrap()
}

#[test]
fn rates_are_read_in_bits_or_bytes_and_print_back_exactly() {
    let bits =
        ["4Mbit", " 4 Mbit/s ", "4mbps", "4Mbps", "4MBit/s", "4Mb/s", "4000kbit", "0.004Gbit", "4 megabits"];
    for text in bits.into_iter().chain(["500KB/s", "500 kB/s", "0.5MBps", "500000B/s", "500 kbyte/s"]) {
        assert_eq!(limit(text).bytes_per_sec(), Some(500_000), "{text}");
    }
    assert_eq!(limit("1.5MiB/s").bytes_per_sec(), Some(3 << 19));
    assert_eq!(limit("256kbit").bytes_per_sec(), Some(MIN_RATE));
    assert_eq!(limit("OFF").bytes_per_sec(), None);
    for text in ["off", "256kbit", "1.1MiB/s", "32001B/s", "999999999B/s", "10Tbit"] {
        assert_eq!(limit(&limit(text).to_string()), limit(text), "{text}");
    }
    assert_eq!(
        [0, 190, 490_500, 125_000_000].map(human_rate),
        ["0 kbit/s", "1.52 kbit/s", "3.92 Mbit/s", "1 Gbit/s"]
    );
}

#[test]
fn an_ambiguous_rate_is_refused_with_both_readings() {
    for text in ["4", "4M", "4 MB", "4Mb", "4M/s", "4MBPS", "4mb/s"] {
        let error = text.parse::<Limit>().unwrap_err().to_string();
        assert!(error.contains("write 4Mbit for bits") && error.contains("4MB/s for bytes"), "{error}");
    }
}

#[test]
fn impossible_rates_are_refused() {
    for text in ["", "Mbit", "-4Mbit", "1,500kbit", "1.2.3Mbit", "NaN", "4 Mbit/h", "4 µbit", "1e3Mbit"] {
        assert!(matches!(text.parse::<Limit>(), Err(RateError::Malformed(_))), "{text}");
    }
    for text in ["0", "0Mbit", "255kbit", "4bit"] {
        assert!(matches!(text.parse::<Limit>(), Err(RateError::TooLow(_))), "{text}");
    }
    assert!(matches!(format!("{}Gbit", "9".repeat(400)).parse::<Limit>(), Err(RateError::TooHigh(_))));
}

#[test]
fn ranges_use_the_24_hour_clock() {
    for text in ["08:00-00:00", "8-24", "8:00 - 24:00", "08:00\u{2013}0:00"] {
        assert_eq!(text.parse::<TimeRange>().unwrap().to_string(), "08:00-00:00", "{text}");
    }
    for text in
        ["", "08:00", "8am-5pm", "08:60-09:00", "24:01-03:00", "8:5-9", "800-1700", "1-2-3", "65535-1"]
    {
        assert!(matches!(text.parse::<TimeRange>(), Err(TimeRangeError::Malformed(_))), "{text}");
    }
    assert!(matches!("00:00-24:00".parse::<TimeRange>(), Err(TimeRangeError::WholeDay(_))));
}

#[test]
fn local_time_follows_daylight_saving() {
    let paris = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    let local = |utc: &str| {
        TimeOfDay::in_zone(utc.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64, &paris)
    };
    assert_eq!(local("2026-01-15T22:30:00Z"), time("23:30"));
    assert_eq!(local("2026-07-15T22:30:00Z"), time("00:30"));
}

#[test]
fn a_period_overrides_only_its_directions_and_may_cross_midnight() {
    let mut schedule = Schedule { upload: limit("4Mbit"), download: limit("20Mbit"), ..Schedule::default() };
    schedule.set_period(period("23:00-07:00", Some("off"), None)).unwrap();
    schedule.set_period(period("06:00-09:00", None, Some("1Mbit"))).unwrap();
    for (at, upload, download) in [
        ("22:59", "4Mbit", "20Mbit"),
        ("23:00", "off", "20Mbit"),
        ("00:00", "off", "20Mbit"),
        ("06:59", "off", "1Mbit"),
        ("07:00", "4Mbit", "1Mbit"),
        ("09:00", "4Mbit", "20Mbit"),
    ] {
        assert_eq!(schedule.at(time(at)), (limit(upload), limit(download)), "{at}");
    }
    assert_eq!(Schedule::parse(&schedule.to_string()), Ok(schedule));
}

#[test]
fn periods_may_touch_but_not_overlap() {
    let mut schedule = Schedule::default();
    schedule.set_period(period("23-7", Some("8Mbit"), None)).unwrap();
    schedule.set_period(period("7-23", Some("1Mbit"), None)).unwrap();
    schedule.set_period(period("23-7", None, Some("2Mbit"))).unwrap();
    assert_eq!(schedule.at(time("3")), (limit("8Mbit"), limit("2Mbit")));
    let before = schedule.clone();
    for between in ["1-2", "22-8", "6:59-7"] {
        assert!(schedule.set_period(period(between, None, Some("off"))).is_err(), "{between}");
    }
    assert_eq!(schedule, before);
    let night = "23-7".parse().unwrap();
    assert!(schedule.remove_period(night) && !schedule.remove_period(night));
}

#[test]
fn hand_edited_files_are_parsed_or_get_a_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = path(None, &dir.path().join("storage.toml"));
    assert_eq!(Schedule::load(&file).unwrap(), Schedule::default());
    let load = |content: &[u8]| {
        std::fs::write(&file, content).unwrap();
        Schedule::load(&file).map_err(|error| error.to_string())
    };
    assert_eq!(load("\u{feff}# mine\r\nupload = '4Mbit'\r\n".as_bytes()).unwrap().upload, limit("4Mbit"));
    let overlapping = b"schedule = [{between = '1-3', upload = 'off'}, {between = '2-4', upload = 'off'}]";
    for (content, expected) in [
        (&b"\r\nupload = 4\r\n"[..], "bandwidth.toml:2: `4` could mean bits or bytes"),
        (b"uplaod = 'off'", "bandwidth.toml:1: unknown field `uplaod`"),
        (b"upload = 4Mbit", "bandwidth.toml:1: "),
        (b"[[schedule]]\nbetween = '1-2'", "sets no limit"),
        (overlapping, "01:00-03:00 and 02:00-04:00 overlap"),
        (b"# p\xe2t\xe9", "save it as UTF-8"),
    ] {
        let error = load(content).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
